// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"bytes"
	"context"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/identity"
)

// serviceFor returns a service whose model ids are paths.
func serviceFor(caller identity.Role) *fileService {
	return &fileService{
		Path: func(_ context.Context, model string) (string, error) { return model, nil },
		Authorize: func(_ context.Context, role identity.Role, _ string) (string, error) {
			if role != caller {
				return "", status.Error(codes.PermissionDenied, "wrong role")
			}
			return "n", nil
		},
	}
}

func writeEncoder(t *testing.T) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "encoder.safetensors")
	err := safetensors.WriteFile(path, []safetensors.Data{
		{Entry: safetensors.Entry{Name: "layer.weight", DType: tensor.F8E4M3, Shape: tensor.Shape{2, 4}}, Bytes: make([]byte, 8)},
		safetensors.FromFloat32s("layer.weight_scale", tensor.Shape{}, []float32{2}),
		{Entry: safetensors.Entry{Name: "small", DType: tensor.U8, Shape: tensor.Shape{16}}, Bytes: bytes.Repeat([]byte{1}, 16)},
		{Entry: safetensors.Entry{Name: "spiece_model", DType: tensor.U8, Shape: tensor.Shape{17}}, Bytes: bytes.Repeat([]byte{2}, 17)},
	}, map[string]string{"config": "{}", quantisationKey: `{"layers":{"layer":{"format":"float8_e4m3fn"}}}`})
	if err != nil {
		t.Fatal(err)
	}
	return path
}

func TestHeader(t *testing.T) {
	s := serviceFor(identity.RoleCoordinator)
	h, err := s.Header(t.Context(), &pb.FileHeaderRequest{Model: writeEncoder(t)})
	if err != nil || h.Format != "safetensors" || len(h.Metadata) != 1 || h.Metadata["config"] != "{}" || len(h.Tensors) != 3 {
		t.Fatalf("got %v, %v", h, err)
	}
	for _, got := range h.Tensors {
		if want, ok := map[string]int{"layer.weight": 0, "small": 16, "spiece_model": 0}[got.Name]; !ok || len(got.Data) != want {
			t.Errorf("tensor %v", got)
		}
	}
	h, err = s.Header(t.Context(), &pb.FileHeaderRequest{Model: "../model/arch/testdata/golden/gguf/flux-k/model.gguf"})
	isQuantised := func(t *pb.FileTensor) bool { return t.Dtype == "Q4_K" && len(t.Shape) == 2 && t.Shape[1]%256 == 0 }
	if err != nil || h.Format != "gguf" || !slices.ContainsFunc(h.Tensors, isQuantised) {
		t.Errorf("GGUF: %.300v, %v", h, err)
	}
}

func TestReadTensor(t *testing.T) {
	s, path := serviceFor(identity.RoleCoordinator), writeEncoder(t)
	res, err := s.readTensor(t.Context(), &pb.ReadTensorRequest{Model: path, Name: "spiece_model"})
	if err != nil || !bytes.Equal(res, bytes.Repeat([]byte{2}, 17)) {
		t.Errorf("got %v, %v", res, err)
	}
	large := filepath.Join(t.TempDir(), "large.safetensors")
	header, size, err := safetensors.Header([]safetensors.Entry{{Name: "w", DType: tensor.U8, Shape: tensor.Shape{maxTensorBytes + 1}}}, nil)
	if err == nil {
		err = os.WriteFile(large, header, 0o600)
	}
	if err == nil {
		err = os.Truncate(large, int64(size))
	}
	if err != nil {
		t.Fatal(err)
	}
	for _, c := range [][3]string{
		{path, "layer.weight", "is quantised"}, {path, "layer.weight_scale", "has no tensor"}, {large, "w", "the limit is 32 MiB"}, {"", "w", "no longer"},
	} {
		if _, err := s.readTensor(t.Context(), &pb.ReadTensorRequest{Model: c[0], Name: c[1]}); err == nil || !strings.Contains(err.Error(), c[2]) {
			t.Errorf("%s: got %v, want %q", c[1], err, c[2])
		}
	}
	if _, err := serviceFor(identity.RoleAgent).readTensor(t.Context(), &pb.ReadTensorRequest{Model: path, Name: "small"}); status.Code(err) != codes.PermissionDenied {
		t.Errorf("an agent got %v", err)
	}
}

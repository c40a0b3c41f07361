// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// fileFailures are the ids and names for which the fake catalogue fails.
var fileFailures = map[string]codes.Code{"missing": codes.NotFound, "old": codes.FailedPrecondition, "down": codes.Unavailable, "bad": codes.InvalidArgument}

func (c *cluster) Files(folder string) ([]coordinator.File, error) {
	return []coordinator.File{{ID: "v1", Name: "ae.safetensors", Folder: folder, Bytes: 9, Holders: []string{"attic"}}}, status.Error(fileFailures[folder], folder)
}

func (c *cluster) FindFile(ctx context.Context, _, name string) (coordinator.File, error) {
	return c.FileByID(ctx, name)
}

func (c *cluster) FileByID(_ context.Context, id string) (coordinator.File, error) {
	return coordinator.File{ID: id, Name: "ae.safetensors"}, nil
}

func (c *cluster) FileHeader(_ context.Context, id string) (*pb.FileHeaderResponse, error) {
	tensors := []*pb.FileTensor{{Name: "w", Dtype: "Q4_K", Shape: []int64{2, 256}}, {Name: "scalar", Dtype: "U8", Data: []byte{7}}}
	if id == "sdxl" {
		tensors = append(tensors, sdxlTensors()...)
	}
	return &pb.FileHeaderResponse{Format: "gguf", Tensors: tensors}, status.Error(fileFailures[id], id)
}

// sdxlTensors returns one tensor with the parameters of each block of SDXL's inpainting model.
func sdxlTensors() (tensors []*pb.FileTensor) {
	for group, blocks := range map[string][]int64{
		"input_blocks":  {26240, 2255040, 2255040, 921920, 27390080, 29028480, 3687040, 375425280, 381978880},
		"middle_block":  {413117440},
		"output_blocks": {400005120, 400005120, 406558720, 37633280, 33536000, 35174400, 4407040, 3382400, 3382400},
	} {
		for i, parameters := range blocks {
			tensors = append(tensors, &pb.FileTensor{Name: fmt.Sprintf("model.diffusion_model.%s.%d.weight", group, i), Dtype: "F16", Shape: []int64{parameters}})
		}
	}
	return tensors
}

func (c *cluster) FileTensor(_ context.Context, id, name string) ([]byte, error) {
	return []byte(name), status.Error(fileFailures[id], id)
}

// fileAnswers requests every documented status of the file routes.
func (r *rig) fileAnswers() {
	r.Helper()
	for path, want := range map[string]int{
		"?folder=vae": 200, "?folder=bad": 400,
		"/header?id=v1": 200, "/header?folder=vae": 400, "/header?id=missing": 404, "/header?id=old": 409, "/header?id=down": 503,
		"/comparison?id=v1": 200, "/comparison": 400, "/comparison?id=missing": 404, "/comparison?id=old": 409, "/comparison?id=down": 503,
		"/tensor?id=v1&name=t": 200, "/tensor?id=v1": 400, "/tensor?id=missing&name=t": 404, "/tensor?id=old&name=t": 409, "/tensor?id=down&name=t": 503,
	} {
		if a := r.do("all", "GET", "/v1/files"+path, nil); a.status != want {
			r.Errorf("GET /v1/files%s: %d, want %d: %s", path, a.status, want, a.body)
		}
	}
	release, err := r.server.memory.take("all", r.server.limits.MemoryBytes/2)
	if err != nil {
		r.Fatal(err)
	}
	defer release()
	if a := r.do("all", "GET", "/v1/files/tensor?id=v1&name=t", nil); a.status != 429 {
		r.Errorf("a tensor beyond the client's memory: %d: %s", a.status, a.body)
	}
}

func TestFileRoutes(t *testing.T) {
	r := newRig(t)
	for path, want := range map[string]string{
		"/v1/files?folder=vae": `{"files":[{"id":"v1","name":"ae.safetensors","folder":"vae","bytes":9,"holders":["attic"]}]}`,
		"/v1/files/header?folder=vae&name=v1": `{"id":"v1","name":"ae.safetensors","architecture":"","format":"gguf","metadata":{},` +
			`"tensors":[{"name":"w","shape":[2,256],"dtype":"Q4_K"},{"name":"scalar","shape":[],"dtype":"U8","data":"Bw=="}]}`,
		"/v1/files/tensor?id=v1&name=a%2Fb": "a/b",
	} {
		if got := strings.TrimSpace(string(r.do("all", "GET", path, nil).body)); got != want {
			t.Errorf("GET %s:\n got %s\nwant %s", path, got, want)
		}
	}
}

func TestTensorNeedsScopeRecord(t *testing.T) {
	r := newRig(t)
	if a := r.do("run", "GET", "/v1/files/tensor?id=v1&name=t", nil); a.status != 403 || !strings.Contains(string(a.body), "no scope record") {
		t.Errorf("a token with only the scope run gets %d: %s", a.status, a.body)
	}
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"context"
	"slices"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/sentencepiece"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/identity"
)

const (
	// maxInlineElements is the size of the largest tensor whose values are part of a header.
	maxInlineElements = 16
	// chunkBytes is the size of one message of ReadTensor.
	chunkBytes = 1 << 20
	// quantisationKey is the metadata that describes quantised layers. Agents dequantise these, so
	// a client must not act on it.
	quantisationKey = "_quantization_metadata"
)

// fileService implements pb.FilesServer. It gives coordinators the headers and small tensors of this
// node's model files. With these, ComfyUI builds a model without having its file.
type fileService struct {
	pb.UnimplementedFilesServer
	// Path returns the path of the node's file of a model, or "" if it has none.
	Path func(ctx context.Context, model string) (string, error)
	// Authorize returns a gRPC error if the caller lacks the role.
	Authorize func(ctx context.Context, role identity.Role, action string) (caller string, err error)

	idle idleFiles
}

// Header returns the metadata and the tensors of a file, by the file's own names. A quantised
// tensor has its plain shape, and its scales are left out.
func (s *fileService) Header(ctx context.Context, req *pb.FileHeaderRequest) (*pb.FileHeaderResponse, error) {
	f, err := s.open(ctx, req.GetModel())
	if err != nil {
		return nil, err
	}
	defer s.idle.release(req.GetModel(), f)
	h := &pb.FileHeaderResponse{Format: "safetensors", Metadata: map[string]string{}}
	var magic [4]byte
	if err := f.ReadPart(magic[:], 0, 0); err != nil {
		return nil, unreadableFile(err)
	}
	if string(magic[:]) == "GGUF" {
		h.Format = "gguf"
	}
	for key, value := range f.Metadata() {
		if key != quantisationKey {
			h.Metadata[validUTF8(key)] = validUTF8(value)
		}
	}
	for _, t := range f.Tensors() {
		out := &pb.FileTensor{Name: validUTF8(t.Name), Dtype: t.DType.String(), Shape: t.Shape, Product: string(t.Product)}
		if n, err := t.Shape.Elements(); err == nil && n <= maxInlineElements && isPlain(t) {
			if out.Data, err = readWholeTensor(f, t); err != nil {
				return nil, err
			}
		}
		h.Tensors = append(h.Tensors, out)
	}
	return h, nil
}

// ReadTensor streams a range of a tensor.
func (s *fileService) ReadTensor(req *pb.ReadTensorRequest, stream grpc.ServerStreamingServer[pb.ReadTensorResponse]) error {
	data, err := s.readTensor(stream.Context(), req)
	if err != nil {
		return err
	}
	for chunk := range slices.Chunk(data, chunkBytes) {
		if err := stream.Send(&pb.ReadTensorResponse{Data: chunk}); err != nil {
			return err
		}
	}
	return nil
}

func (s *fileService) readTensor(ctx context.Context, req *pb.ReadTensorRequest) ([]byte, error) {
	f, err := s.open(ctx, req.GetModel())
	if err != nil {
		return nil, err
	}
	defer s.idle.release(req.GetModel(), f)
	if _, ok := f.Lookup(req.GetName()); !ok && req.GetName() == sentencepiece.Tensor {
		return readTokeniser(f)
	}
	t, ok := f.Lookup(req.GetName())
	if !ok {
		return nil, status.Errorf(codes.InvalidArgument, "the file has no tensor %.200q; its header lists the names", req.GetName())
	}
	return readRange(f.File, t, req)
}

// open checks the caller and opens the node's file of a model. Its errors are gRPC status errors.
func (s *fileService) open(ctx context.Context, model string) (*idleFile, error) {
	if _, err := s.Authorize(ctx, identity.RoleCoordinator, "read model files"); err != nil {
		return nil, err
	}
	path, err := s.Path(ctx, model)
	if err != nil {
		return nil, unreadableFile(err)
	}
	if path == "" {
		return nil, status.Error(codes.NotFound, "the file is no longer in the node's model folders")
	}
	f, err := s.idle.open(model, path)
	if err != nil {
		return nil, unreadableFile(err)
	}
	return f, nil
}

// readTokeniser builds the tokeniser of a GGUF text encoder, which has it as metadata instead of a tensor.
func readTokeniser(f checkpoint.File) ([]byte, error) {
	data, err := sentencepiece.ReadGGUF(f.Path())
	if err != nil {
		return nil, status.Errorf(codes.InvalidArgument, "the file has no tokeniser: %s", validUTF8(err.Error()))
	}
	return data, nil
}

// isPlain reports whether a tensor's bytes are its values.
func isPlain(t checkpoint.Tensor) bool { return !t.DType.Blocked() && t.Scale == 0 && t.Refused == nil }

func readWholeTensor(f checkpoint.File, t checkpoint.Tensor) ([]byte, error) {
	data := make([]byte, t.Size)
	if err := f.ReadAt(data, t, 0); err != nil {
		return nil, unreadableFile(err)
	}
	return data, nil
}

func unreadableFile(err error) error { return status.Error(codes.Unavailable, validUTF8(err.Error())) }

// validUTF8 replaces the bytes that a protobuf string cannot hold.
func validUTF8(s string) string { return strings.ToValidUTF8(s, "\ufffd") }

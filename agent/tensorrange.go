// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"cmp"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// maxTensorBytes is the size of the largest range that ReadTensor returns.
const maxTensorBytes = 32 << 20

// readRange returns the elements of a tensor that a request names. Its errors are gRPC status errors.
func readRange(f checkpoint.File, t checkpoint.Tensor, req *pb.ReadTensorRequest) ([]byte, error) {
	elements, _ := t.Shape.Elements() // Open has checked the shape
	block, _ := t.DType.Block()
	first := int64(req.GetFirst())
	count, sent := cmp.Or(int64(req.GetCount()), elements-first), t.DType
	if req.GetAsF32() {
		sent = tensor.F32
	}
	switch {
	case t.Refused != nil:
		return nil, status.Errorf(codes.InvalidArgument, "tensor %.200q: %v", t.Name, t.Refused)
	case !isPlain(t) && !req.GetAsF32():
		return nil, status.Errorf(codes.InvalidArgument, "tensor %.200q is quantised (%v); ask for it in F32", t.Name, t.DType)
	case first < 0 || count < 0 || count > elements-first || first%int64(block) != 0 || count%int64(block) != 0:
		return nil, status.Errorf(codes.InvalidArgument, "tensor %.200q has %d elements in blocks of %d; ask for whole blocks within it", t.Name, elements, block)
	case sent.RowBytes(count) > maxTensorBytes:
		return nil, status.Errorf(codes.InvalidArgument, "tensor %.200q: %v are asked for, and the limit is %d MiB; read it in ranges", t.Name, tensor.Bytes(sent.RowBytes(count)), maxTensorBytes>>20)
	}
	data := make([]byte, t.DType.RowBytes(count))
	if err := f.ReadAt(data, t, t.DType.RowBytes(first)); err != nil {
		return nil, unreadableFile(err)
	}
	if !req.GetAsF32() {
		return data, nil
	}
	values := make([]float32, count)
	if err := tensor.ToF32(values, data, t.DType); err != nil {
		return nil, status.Errorf(codes.InvalidArgument, "tensor %.200q: %v", t.Name, err)
	}
	for i := range values {
		values[i] *= cmp.Or(t.Scale, 1)
	}
	data = make([]byte, sent.RowBytes(count))
	return data, tensor.PutFloats(data, values, sent)
}

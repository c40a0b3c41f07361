// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"cmp"
	"context"
	"net/http"
	"strconv"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// rangeReader is the part of Control that reads ranges of tensors.
type rangeReader interface {
	FileTensorRange(context.Context, *pb.ReadTensorRequest) ([]byte, error)
}

// readTensor returns the range of a tensor that a request's query names, or else the whole tensor.
func readTensor(r *http.Request, files fileCatalogue, id, name string) ([]byte, error) {
	q := r.URL.Query()
	if !q.Has("first") && !q.Has("count") && !q.Has("dtype") {
		return files.FileTensor(r.Context(), id, name)
	}
	first, firstErr := strconv.ParseUint(cmp.Or(q.Get("first"), "0"), 10, 63)
	count, countErr := strconv.ParseUint(cmp.Or(q.Get("count"), "0"), 10, 63)
	if firstErr != nil || countErr != nil || q.Has("dtype") && q.Get("dtype") != "F32" {
		return nil, fail(CodeBadRequest, "first and count must be numbers of elements, and dtype must be F32")
	}
	return files.FileTensorRange(r.Context(), &pb.ReadTensorRequest{Model: id, Name: name, First: first, Count: count, AsF32: q.Has("dtype")})
}

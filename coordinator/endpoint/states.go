// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"slices"

	"github.com/distorch/distorch/model/causal"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// missingStateError is a causal.ErrMissingState that another process has reported. It wraps no *Fault,
// because that would tell clients to retry.
type missingStateError string

func (e missingStateError) Error() string { return string(e) }
func (e missingStateError) Unwrap() error { return causal.ErrMissingState }

// withStateHeader returns the forward of a model with caches, and the id of its cache. If f has no header,
// the result is a copy with the zero header and no id, so that ordinary samplers can use the model.
func withStateHeader(f *Forward) (_ *Forward, cache string, err error) {
	i := slices.IndexFunc(f.Tensors, func(t *pb.Tensor) bool { return t.Name == causal.Input })
	if i < 0 {
		stateless := *f
		stateless.Tensors = append(slices.Clone(f.Tensors), &pb.Tensor{
			Name: causal.Input, Dtype: tensor.F32.String(), Shape: []int64{causal.HeaderLength}, Data: make([]byte, causal.HeaderLength*tensor.F32.Size()),
		})
		return &stateless, "", nil
	}
	h, err := causal.ParseHeader(f.Tensors[i].Data)
	if err != nil || h == (causal.Header{}) {
		return f, "", err
	}
	return f, string(h.Cache[:]), nil
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"slices"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// concatInput is the input [B,C,…] whose channels follow the latent's.
const concatInput = "concat"

// padConcat returns the conditioning with zeros in the channels of concat that it
// lacks, if a client's control LoRA has widened the model's first layer. Runs
// without that LoRA then keep their inputs and their output. Every other
// conditioning is returned unchanged, and is checked as usual.
func padConcat(p *pb.Plan, layout graph.Layout, tensors []*pb.Tensor) []*pb.Tensor {
	widens := func(l *pb.LoRA) bool { return l.GetBrought() && len(l.GetHyperParameters()) > 0 }
	at := slices.IndexFunc(layout.Values, func(v graph.Tensor) bool { return v.Name == concatInput })
	if at < 0 || layout.Values[at].Bytes == 0 || !slices.ContainsFunc(p.GetLoras(), widens) {
		return tensors
	}
	want := layout.Values[at]
	var given []byte
	i := slices.IndexFunc(tensors, func(t *pb.Tensor) bool { return t.GetName() == concatInput })
	if i >= 0 {
		if !hasFewerChannels(tensors[i], want.Shape) {
			return tensors
		}
		given, tensors = tensors[i].GetData(), slices.Delete(slices.Clone(tensors), i, i+1)
	}
	data, batch := make([]byte, want.Bytes), int(want.Shape[0])
	for item := range batch {
		copy(data[item*len(data)/batch:], given[item*len(given)/batch:(item+1)*len(given)/batch])
	}
	return append(slices.Clip(tensors), &pb.Tensor{Name: concatInput, Dtype: tensor.F32.String(), Shape: want.Shape.Clone(), Data: data})
}

// hasFewerChannels reports whether t is a complete F32 tensor that differs from
// the shape only in having fewer channels.
func hasFewerChannels(t *pb.Tensor, shape tensor.Shape) bool {
	got := tensor.Shape(t.GetShape())
	if len(got) != len(shape) || got[0] != shape[0] || got[1] >= shape[1] || !got[2:].Equal(shape[2:]) {
		return false
	}
	size, err := got.Bytes(tensor.F32)
	return err == nil && t.GetDtype() == tensor.F32.String() && tensor.Bytes(len(t.GetData())) == size
}

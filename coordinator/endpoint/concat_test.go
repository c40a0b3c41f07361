// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"bytes"
	"slices"
	"testing"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func TestPadConcat(t *testing.T) {
	var concat graph.Tensor
	concat.Name, concat.Shape, concat.Bytes = concatInput, tensor.Shape{2, 2, 1}, 16
	layout := graph.Layout{Values: []graph.Tensor{concat}}
	given := func(channels int64, data ...byte) []*pb.Tensor {
		return []*pb.Tensor{{Name: concatInput, Dtype: "F32", Shape: []int64{2, channels, 1}, Data: data}}
	}
	wider := map[string]string{"concat_channels": "2"}
	client, operator := &pb.LoRA{Brought: true, HyperParameters: wider}, &pb.LoRA{HyperParameters: wider}
	whole := bytes.Repeat([]byte{7}, 16)
	for name, c := range map[string]struct {
		lora    *pb.LoRA
		tensors []*pb.Tensor
		want    []byte // nil: the conditioning is still refused
	}{
		"missing":                 {client, nil, make([]byte, 16)},
		"fewer channels":          {client, given(1, 1, 2, 3, 4, 5, 6, 7, 8), []byte{1, 2, 3, 4, 0, 0, 0, 0, 5, 6, 7, 8, 0, 0, 0, 0}},
		"complete":                {client, given(2, whole...), whole},
		"truncated":               {client, given(1, 1, 2, 3), nil},
		"negative channels":       {client, given(-1), nil},
		"an operator's LoRA":      {operator, nil, nil},
		"a LoRA of the same size": {&pb.LoRA{Brought: true}, nil, nil},
	} {
		before := slices.Clone(c.tensors)
		got := padConcat(&pb.Plan{Loras: []*pb.LoRA{c.lora}}, layout, c.tensors)
		if err := match(layout, got); (err == nil) != (c.want != nil) || err == nil && !bytes.Equal(got[0].GetData(), c.want) {
			t.Errorf("%s: %v, error %v, want the data %v", name, got, err, c.want)
		}
		if !slices.Equal(before, c.tensors) {
			t.Errorf("%s: the caller's list was changed", name)
		}
	}
}

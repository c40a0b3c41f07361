// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package linear_test

import (
	"slices"
	"testing"

	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/linear"
	"github.com/distorch/distorch/model/tensor"
)

func TestRecordedWeightsAreMarked(t *testing.T) {
	shape, stored := tensor.Shape{32, 256}, []tensor.DType{tensor.I8H256, tensor.I8H256, tensor.F8E4M3, tensor.Q4_K}
	r := &graph.Recorded{Weights: []graph.RecordedWeight{{Linear: true}, {}, {Linear: true}, {Linear: true}}}
	g := graph.Graph{Nodes: []graph.Node{{Op: graph.OpRecorded, Recorded: r}}}
	file := linear.File{Stored: map[string]tensor.DType{}}
	for i, name := range []string{"a", "embedding", "b", "c"} {
		g.Weights, file.Stored[name] = append(g.Weights, graph.Weight{Name: name, Shape: shape}), stored[i]
	}
	s := &graph.Segment{Weights: g.Weights, Steps: []graph.Step{{Node: g.Nodes[0]}}}
	choice := linear.Choice{Int8: true, Kernels: kernels.Set{kernels.FP8: "torch"}}
	marked := choice.Segment(s, func(w graph.WeightID) linear.Weight { return linear.Weight{DType: stored[w]} })
	if roles, groups := linear.Roles(marked), marked.Int8Weights(); marked.Kernels != "fp8=torch" ||
		!slices.Equal(roles, []kernels.Role{"", "", kernels.FP8, ""}) || !slices.Equal(groups, []int{256, 0, 0, 0}) {
		t.Errorf("kernels %q, roles %q, int8 groups %v", marked.Kernels, roles, groups)
	}
	if s.Kernels != "" || r.Weights[2].Kernel != "" || s.Recorded() != r {
		t.Error("the table's segment has changed")
	}
	if m := file.Model(&graph.Model{Head: g}); !m.Quantised || !slices.Equal(m.Products, []kernels.Role{kernels.FP8, kernels.Int8}) {
		t.Errorf("%+v", m)
	}
}

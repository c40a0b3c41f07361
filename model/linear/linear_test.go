// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package linear_test

import (
	"slices"
	"testing"

	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/linear"
	"github.com/distorch/distorch/model/quantised"
	"github.com/distorch/distorch/model/tensor"
)

func TestRole(t *testing.T) {
	for _, c := range []struct {
		dtype   tensor.DType
		product quantised.Product
		columns int64
		want    kernels.Role
	}{
		{tensor.I8H256, quantised.Unspecified, 256, kernels.Int8},
		{tensor.I4SH64, quantised.InCodes, 64, kernels.Int8},
		{tensor.I8H256, quantised.FullPrecision, 256, ""},
		{tensor.F8E4M3, quantised.Unspecified, 48, kernels.FP8},
		{tensor.F8E4M3, quantised.InCodes, 40, ""},
		{tensor.F8E5M2, quantised.InCodes, 64, ""},
		{tensor.F8E4M3B64, quantised.InCodes, 64, ""},
		{tensor.F8MX32, quantised.InCodes, 64, kernels.MXFP8},
		{tensor.F4NV64, quantised.InCodes, 64, kernels.NVFP4},
		{tensor.F4NV64, quantised.Unspecified, 64, ""},
		{tensor.BF16, quantised.InCodes, 64, ""}, // after a LoRA was merged
	} {
		if got := (linear.Weight{DType: c.dtype, Product: c.product}).Role(c.columns); got != c.want {
			t.Errorf("%+v: got %q", c, got)
		}
	}
}

// twoLayers returns the segment x → a → b, with 64 columns, then 256, then 64.
func twoLayers(t *testing.T, rows int64) *graph.Segment {
	t.Helper()
	value := func(name string, width int64) graph.Value {
		return graph.Value{Name: name, Kind: graph.Compute, Shape: []graph.Expr{graph.Int(1), graph.Int(rows), graph.Int(width)}}
	}
	layer := func(i graph.ValueID) graph.Node {
		return graph.Node{Op: graph.OpLinear, In: []graph.ValueID{i}, Out: []graph.ValueID{i + 1}, Weights: []graph.WeightID{graph.WeightID(i)}}
	}
	s, err := graph.SpecialiseGraph("layers", &graph.Graph{
		Values: []graph.Value{value("x", 64), value("a", 256), value("b", 64)}, Inputs: []graph.ValueID{0}, Outputs: []graph.ValueID{2},
		Weights: []graph.Weight{{Name: "a", Shape: tensor.Shape{256, 64}}, {Name: "b", Shape: tensor.Shape{64, 256}}},
		Nodes:   []graph.Node{layer(0), layer(1)},
	}, nil, tensor.BF16)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func TestApply(t *testing.T) {
	codes, full := linear.Weight{DType: tensor.I8H64}, linear.Weight{DType: tensor.I8H64, Product: quantised.FullPrecision}
	stored := [][]linear.Weight{{codes, codes}, {codes, full}, {codes, codes}}
	for _, rows := range []int64{8, 0} { // A request without an optional input must use the same packing.
		s := twoLayers(t, rows)
		apply := func(c linear.Choice) []graph.Launch {
			return c.Apply(slices.Repeat([]graph.Launch{{Segment: s}}, 3), func(i int, w graph.WeightID) linear.Weight { return stored[i][w] })
		}
		kitchen := kernels.Set{kernels.Int8: "kitchen"}
		if got := apply(linear.Choice{Kernels: kitchen}); got[0].Segment != got[2].Segment || got[0].Segment == got[1].Segment {
			t.Errorf("%d rows: launches must share a segment if and only if they use the same kernels", rows)
		}
		for _, c := range []struct {
			choice linear.Choice
			roles  []kernels.Role
			groups []int
		}{
			{linear.Choice{}, []kernels.Role{"", ""}, []int{0, 0}},
			{linear.Choice{Int8: true}, []kernels.Role{"", ""}, []int{64, 64}},
			{linear.Choice{Kernels: kitchen}, []kernels.Role{kernels.Int8, ""}, []int{64, 0}},
			{linear.Choice{Int8: true, Kernels: kitchen}, []kernels.Role{kernels.Int8, ""}, []int{64, 64}},
			{linear.Choice{Kernels: kernels.Set{kernels.FP8: "torch"}}, []kernels.Role{"", ""}, []int{0, 0}},
		} {
			got := apply(c.choice)[1].Segment
			if !slices.Equal(linear.Roles(got), c.roles) || !slices.Equal(got.Int8Weights(), c.groups) || got.Kernels != c.choice.Kernels.String() {
				t.Errorf("%d rows, %+v: got roles %q, groups %v and kernels %q", rows, c, linear.Roles(got), got.Int8Weights(), got.Kernels)
			}
		}
	}
}

func TestTemporaries(t *testing.T) {
	const rows = 16
	s := linear.Choice{Kernels: kernels.Set{kernels.FP8: "torch"}}.Segment(twoLayers(t, rows), func(graph.WeightID) linear.Weight {
		return linear.Weight{DType: tensor.F8E4M3}
	})
	// During the second layer, both results and the codes of its input are in memory.
	if got, want := linear.Temporaries(s), tensor.Bytes(rows*(2*256+2*64+256*17/16)); got != want {
		t.Errorf("got %d bytes, want %d", got, want)
	}
}

func TestTemporariesOfAttention(t *testing.T) {
	const elements = 16 * 2 * 64
	value := func(name string) graph.Value {
		return graph.Value{Name: name, Kind: graph.Compute, Shape: []graph.Expr{graph.Int(1), graph.Int(16), graph.Int(2), graph.Int(64)}}
	}
	s, err := graph.SpecialiseGraph("attention", &graph.Graph{
		Values: []graph.Value{value("q"), value("k"), value("v"), value("o")}, Inputs: []graph.ValueID{0, 1, 2}, Outputs: []graph.ValueID{3},
		Nodes: []graph.Node{{Op: graph.OpAttention, In: []graph.ValueID{0, 1, 2}, Out: []graph.ValueID{3}, Attrs: graph.Attrs{Scale: 1}}},
	}, nil, tensor.BF16)
	if err != nil {
		t.Fatal(err)
	}
	fused := linear.Choice{Kernels: kernels.Set{kernels.Attention: "int8"}}.Segment(s, nil)
	if got, want := linear.Temporaries(fused), tensor.Bytes(2*elements+3*elements*17/16); got != want || linear.Temporaries(s) != 0 {
		t.Errorf("got %d bytes, want %d for the result and three operands, and none without the kernel", got, want)
	}
}

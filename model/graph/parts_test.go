// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph_test

import (
	"slices"
	"testing"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/refexec"
	"github.com/distorch/distorch/model/tensor"
)

// optional returns a model whose blocks double the first S rows of x [N,4], or no rows if the dimension
// "on" is 0. The doubled rows are one output of a split.
func optional() *graph.Model {
	n, four := graph.D("N"), graph.Int(4)
	worked := graph.Product(graph.D("S"), graph.D("on"))
	shape := func(e graph.Expr) []graph.Expr { return []graph.Expr{e, four} }
	x := graph.Value{Name: "x", Shape: shape(n), Kind: graph.F32}
	copied := func(to string) graph.Graph {
		return graph.Graph{
			Values: []graph.Value{x, {Name: to, Shape: shape(n), Kind: graph.F32}}, Inputs: []graph.ValueID{0}, Outputs: []graph.ValueID{1},
			Nodes: []graph.Node{{Op: graph.OpReshape, In: []graph.ValueID{0}, Out: []graph.ValueID{1}}},
		}
	}
	m := &graph.Model{
		Arch: "optional", Inputs: []graph.Value{x}, Output: graph.Value{Name: "y", Shape: shape(n), Kind: graph.F32},
		Dims: []graph.Dim{{Name: "N", Min: 8, Max: 8}, {Name: "S", Min: 1, Max: 8}, {Name: "on", Min: 0, Max: 1}},
		Head: copied("state"), Tail: copied("y"),
	}
	m.Head.Values[1].Name = "x.first"
	m.Runs = []graph.Run{{Name: "blocks", Count: 2, State: []graph.Value{x}, Block: graph.Graph{
		Values: []graph.Value{
			x, {Name: "with", Shape: shape(worked), Kind: graph.F32}, {Name: "without", Shape: shape(graph.Diff(n, worked)), Kind: graph.F32},
			{Name: "doubled", Shape: shape(worked), Kind: graph.F32}, {Name: "next", Shape: shape(n), Kind: graph.F32},
		},
		Inputs: []graph.ValueID{0}, Outputs: []graph.ValueID{4},
		Nodes: []graph.Node{
			{Op: graph.OpSplit, In: []graph.ValueID{0}, Out: []graph.ValueID{1, 2}},
			{Op: graph.OpScale, Attrs: graph.Attrs{Factor: 2}, In: []graph.ValueID{1}, Out: []graph.ValueID{3}},
			{Op: graph.OpConcat, In: []graph.ValueID{3, 2}, Out: []graph.ValueID{4}},
		},
	}}}
	m.OpSet = m.MinOpSet()
	return m
}

// The unchanged part of the split is empty at the largest dimensions. It grows in a smaller request, which
// must still fit the memory of the larger one.
func TestPartsThatGrow(t *testing.T) {
	m := optional()
	if err := graph.Validate(m); err != nil || m.OpSet != 4 {
		t.Fatalf("op set %d: %v", m.OpSet, err)
	}
	whole, err := graph.Specialise(m, graph.Dims{"N": 8, "S": 8, "on": 1}, tensor.F32)
	if err != nil {
		t.Fatal(err)
	}
	x := make([]float32, 32)
	for i := range x {
		x[i] = float32(i + 1)
	}
	for _, c := range []struct{ s, on int64 }{{8, 1}, {3, 1}, {5, 0}} {
		p, err := whole.Within(graph.Dims{"N": 8, "S": c.s, "on": c.on})
		if err != nil {
			t.Fatal(err)
		}
		want := slices.Clone(x)
		for i := range 4 * c.s * c.on {
			want[i] *= 4
		}
		got, err := (&refexec.Machine{Program: p}).Forward(refexec.Values{"x": x})
		if err != nil || !slices.Equal(got, want) {
			t.Errorf("%+v: %v (%v), want %v", c, got, err, want)
		}
	}
}

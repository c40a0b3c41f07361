// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph_test

import (
	"maps"
	"math"
	"testing"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// table returns a model that gathers rows from two tables, by indices from the request. The input "here"
// indexes 5 rows in the head. The input "there" travels to the tail and indexes 3 rows.
func table() *graph.Model {
	n := []graph.Expr{graph.D("n")}
	value := func(name string) graph.Value { return graph.Value{Name: name, Shape: n, Kind: graph.F32} }
	picked := func(name string) graph.Value { return graph.Value{Name: name, Shape: n, Kind: graph.Compute} }
	node := func(op graph.Op, out graph.ValueID, in ...graph.ValueID) graph.Node {
		return graph.Node{Op: op, In: in, Out: []graph.ValueID{out}}
	}
	taken := func(out, in graph.ValueID) graph.Node {
		t := node(graph.OpTake, out, in)
		t.Weights = []graph.WeightID{0}
		return t
	}
	m := &graph.Model{
		Arch: "table", Dims: []graph.Dim{{Name: "n", Min: 1, Max: 8}},
		Inputs: []graph.Value{value("x"), value("here"), value("there")}, Output: picked("out"), Travel: []graph.Value{value("rows")},
		Head: graph.Graph{
			Values: []graph.Value{value("here"), value("there"), picked("state"), value("travelling")},
			Inputs: []graph.ValueID{0, 1}, Outputs: []graph.ValueID{2, 3}, Weights: []graph.Weight{{Name: "near", Shape: tensor.Shape{5}}},
			Nodes: []graph.Node{taken(2, 0), node(graph.OpReshape, 3, 1)},
		},
		Runs: []graph.Run{{Name: "blocks", Count: 1, State: []graph.Value{picked("state")}, Block: graph.Graph{
			Values: []graph.Value{picked("state"), picked("next")}, Inputs: []graph.ValueID{0}, Outputs: []graph.ValueID{1},
			Nodes: []graph.Node{node(graph.OpSiLU, 1, 0)},
		}}},
		Tail: graph.Graph{
			Values: []graph.Value{picked("state"), value("rows"), picked("far rows"), picked("out")},
			Inputs: []graph.ValueID{0, 1}, Outputs: []graph.ValueID{3}, Weights: []graph.Weight{{Name: "far", Shape: tensor.Shape{3}}},
			Nodes: []graph.Node{taken(2, 1), node(graph.OpAdd, 3, 0, 2)},
		},
	}
	m.OpSet = m.MinOpSet()
	return m
}

func TestRowNumbers(t *testing.T) {
	m := table()
	if err := graph.Validate(m); err != nil {
		t.Fatal(err)
	}
	p, err := graph.Specialise(m, graph.Dims{"n": 4}, tensor.BF16)
	if err != nil {
		t.Fatal(err)
	}
	if got, want := p.RowIndexBounds(), map[string]int64{"here": 5, "there": 3}; !maps.Equal(got, want) {
		t.Errorf("rows are numbered by %v, want %v", got, want)
	}
	for v, want := range map[float32]bool{0: true, 4: true, 5: false, -1: false, 1.5: false, float32(math.Inf(1)): false} {
		if graph.IsRowIndex(v, 5) != want {
			t.Errorf("%v is a row of 5: %v", v, !want)
		}
	}
	if graph.IsRowIndex(float32(math.NaN()), 5) {
		t.Error("NaN is a row")
	}
}

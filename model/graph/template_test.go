// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/refexec"
	"github.com/distorch/distorch/model/tensor"
)

func TestResolve(t *testing.T) {
	for template, want := range map[string]string{
		"head.weight":         "head.weight",
		"blocks.{i}.weight":   "blocks.7.weight",
		"blocks.{i+5}.weight": "blocks.12.weight",
		"{i+1}.{i}":           "8.7",
		"blocks.{i+05}":       "blocks.{i+05}", // not expanded: only the canonical spelling is valid
		"blocks.{i+0}":        "blocks.{i+0}",
		"blocks.{i-1}":        "blocks.{i-1}",
		"blocks.{i+4097}":     "blocks.{i+4097}",
		"blocks.{i":           "blocks.{i",
	} {
		if got := graph.Resolve(template, 7); got != want {
			t.Errorf("%s of block 7 is %s, want %s", template, got, want)
		}
	}
}

// rowwise returns a model with runs of two blocks each. Every block adds its own row to x.
func rowwise(runs int) *graph.Model {
	four := []graph.Expr{graph.D("one"), graph.Int(4)}
	x := graph.Value{Name: "x", Shape: four, Kind: graph.Compute}
	value := func(name string) graph.Value { return graph.Value{Name: name, Shape: four, Kind: graph.Compute} }
	copied := func(to string) graph.Graph {
		return graph.Graph{
			Values: []graph.Value{x, value(to)}, Inputs: []graph.ValueID{0}, Outputs: []graph.ValueID{1},
			Nodes: []graph.Node{{Op: graph.OpReshape, In: []graph.ValueID{0}, Out: []graph.ValueID{1}}},
		}
	}
	one := []graph.Expr{graph.Int(1)}
	m := &graph.Model{
		Arch: "rowwise", Dims: []graph.Dim{{Name: "one", Min: 1, Max: 1}}, Inputs: []graph.Value{x}, Output: value("y"),
		Constants: []graph.Constant{{Name: "first", Recipe: graph.Numbers, Shape: one, Positions: []graph.Positions{{Grid: one, Axes: []int{-1}}}}},
		Head:      copied("state"), Tail: copied("y"),
	}
	for k := range runs {
		name := "rows.{i}"
		if k > 0 {
			name = fmt.Sprintf("rows.{i+%d}", 2*k)
		}
		m.Runs = append(m.Runs, graph.Run{Name: fmt.Sprintf("run%d", k), Count: 2, State: []graph.Value{x}, Block: graph.Graph{
			Values: []graph.Value{x, {Name: "first", Shape: one, Kind: graph.F32}, value("row"), value("next")},
			Inputs: []graph.ValueID{0}, Constants: []graph.ValueID{1}, Outputs: []graph.ValueID{3},
			Weights: []graph.Weight{{Name: name, Shape: tensor.Shape{1, 4}}},
			Nodes: []graph.Node{
				{Op: graph.OpTake, In: []graph.ValueID{1}, Out: []graph.ValueID{2}, Weights: []graph.WeightID{0}},
				{Op: graph.OpAdd, In: []graph.ValueID{0, 2}, Out: []graph.ValueID{3}},
			},
		}})
	}
	m.OpSet = m.MinOpSet()
	return m
}

// Block numbers continue across runs, for a file that numbers all blocks in one series.
func TestNumbersOfSeveralRuns(t *testing.T) {
	m := rowwise(64)
	if err := graph.Validate(m); err != nil {
		t.Fatal(err)
	}
	p, err := graph.Specialise(m, graph.Dims{"one": 1}, tensor.F32)
	if err != nil {
		t.Fatal(err)
	}
	var read []string
	weight := func(name string) ([]float32, error) {
		read = append(read, name)
		return []float32{float32(len(read)), 0, 0, 1}, nil
	}
	got, err := (&refexec.Machine{Program: p, Weight: weight}).Forward(refexec.Values{"x": make([]float32, 4)})
	if err != nil || !slices.Equal(got, []float32{128 * 129 / 2, 0, 0, 128}) {
		t.Errorf("%v (%v)", got, err)
	}
	for i, name := range read {
		if want := fmt.Sprintf("rows.%d", i); name != want {
			t.Fatalf("block %d reads %s, want %s", i, name, want)
		}
	}
	if w := m.Weights(); len(w) != 128 {
		t.Errorf("%d weights, want 128", len(w))
	}
}

func TestValidateRefusesNumbers(t *testing.T) {
	for _, c := range []struct {
		want   string
		change func(*graph.Model)
	}{
		{`weight "rows.{i+1}" is used by two parts`, func(m *graph.Model) { m.Runs[1].Block.Weights[0].Name = "rows.{i+1}" }},
		{"the block number {i} belongs", func(m *graph.Model) { m.Runs[1].Block.Weights[0].Name = "rows.{i+02}" }},
		{"uses features of op set 5", func(m *graph.Model) { m.OpSet = 4 }},
		{"must be 1 to 64", func(m *graph.Model) { m.Runs = append(m.Runs, rowwise(65).Runs[2:]...) }},
	} {
		m := rowwise(2)
		c.change(m)
		if err := graph.Validate(m); err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%v, want %s", err, c.want)
		}
	}
}

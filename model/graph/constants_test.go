// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph_test

import (
	"math"
	"slices"
	"testing"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// constant adds a constant to a small FLUX.1 and computes it, for 2 text tokens and a latent of 4×6.
func constant(t *testing.T, c graph.Constant) []float32 {
	t.Helper()
	m := small().Build(arch.Options{})
	c.Name = "under test"
	m.Constants = append(m.Constants, c)
	m.OpSet = m.MinOpSet()
	if err := graph.Validate(m); err != nil {
		t.Fatal(err)
	}
	p, err := graph.Specialise(m, graph.Dims{"B": 1, "S_txt": 2, "h": 4, "w": 6}, tensor.BF16)
	if err != nil {
		t.Fatal(err)
	}
	v, err := p.Constant(c.Name)
	if err != nil {
		t.Fatal(err)
	}
	return v
}

// A negative position rotates in the opposite direction.
func TestNegativePositions(t *testing.T) {
	turn := func(r graph.Recipe, p graph.Positions) []float32 {
		p.Grid, p.Axes = []graph.Expr{graph.Int(2)}, []int{0}
		return constant(t, graph.Constant{Recipe: r, Theta: 100, Axes: []int64{4}, Shape: []graph.Expr{graph.Int(2), graph.Int(2)}, Positions: []graph.Positions{p}})
	}
	back := graph.Positions{Minus: []graph.Expr{graph.Int(1)}, Step: -1}
	ahead := graph.Positions{Start: []graph.Expr{graph.Int(1)}}
	if a, b := turn(graph.RopeCos, back), turn(graph.RopeCos, ahead); !slices.Equal(a, b) {
		t.Errorf("cosines of -1 and -2 are %v, of 1 and 2 %v", a, b)
	}
	a, b := turn(graph.RopeSin, back), turn(graph.RopeSin, ahead)
	for i := range a {
		if a[i] != -b[i] || a[i] == 0 {
			t.Errorf("sines of -1 and -2 are %v, of 1 and 2 %v", a, b)
		}
	}
}

func TestNumbers(t *testing.T) {
	hidden := float32(math.Inf(-1))
	rows, columns := graph.D("H2"), graph.D("W2")
	for name, c := range map[string]struct {
		of   graph.Constant
		want []float32
	}{
		"literal": {graph.Constant{Recipe: graph.Literal, Shape: []graph.Expr{graph.Int(3)}, Values: []float32{1, 0.1, -7}}, []float32{1, 0.1, -7}},
		"numbers": {graph.Constant{Recipe: graph.Numbers, Shape: []graph.Expr{graph.D("S_x")}, Positions: []graph.Positions{
			{Grid: []graph.Expr{rows, columns}, Axes: []int{0}, Start: []graph.Expr{graph.D("S_txt")}},
		}}, []float32{2, 2, 2, 3, 3, 3}},
		"centred halves": {graph.Constant{Recipe: graph.Numbers, Shape: []graph.Expr{columns}, Positions: []graph.Positions{
			{Grid: []graph.Expr{columns}, Axes: []int{0}, Minus: []graph.Expr{graph.Int(3)}, Per: 2},
		}}, []float32{-1.5, -1, -0.5}},
		"backwards": {graph.Constant{Recipe: graph.Numbers, Shape: []graph.Expr{columns}, Positions: []graph.Positions{
			{Grid: []graph.Expr{columns}, Axes: []int{0}, Start: []graph.Expr{graph.Int(4)}, Step: -2},
		}}, []float32{4, 2, 0}},
		"causal": {graph.Constant{Recipe: graph.Causal, Shape: []graph.Expr{graph.Int(2), graph.Int(2), graph.Int(3)}}, []float32{
			0, 0, hidden, 0, 0, 0,
			0, 0, hidden, 0, 0, 0,
		}},
		"causal, of rows elsewhere": {graph.Constant{Recipe: graph.Causal, Shape: []graph.Expr{graph.Int(1), graph.Int(3), graph.Int(4)}, Positions: []graph.Positions{
			{Grid: []graph.Expr{graph.Int(1)}, Axes: []int{0}}, {Grid: []graph.Expr{graph.Int(2)}, Axes: []int{0}, Start: []graph.Expr{graph.Int(2)}},
		}}, []float32{
			0, hidden, hidden, hidden,
			0, 0, 0, hidden,
			0, 0, 0, 0,
		}},
		"zeros behind others": {graph.Constant{Recipe: graph.Numbers, Shape: []graph.Expr{graph.Int(4)}, Positions: []graph.Positions{
			{Grid: []graph.Expr{graph.Int(2)}, Axes: []int{0}}, {Grid: []graph.Expr{graph.Int(2)}, Axes: []int{-1}},
		}}, []float32{0, 1, 0, 0}},
	} {
		if got := constant(t, c.of); !slices.Equal(got, c.want) {
			t.Errorf("%s: %v, want %v", name, got, c.want)
		}
	}
}

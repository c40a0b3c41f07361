// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph_test

import (
	"testing"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/flux"
	"github.com/distorch/distorch/model/graph"
)

// FLUX.1 needs only the op set of the first release, regardless of later additions.
func TestLeastOpSet(t *testing.T) {
	f := flux.Model{Channels: 16, Hidden: 64, Heads: 2, MLP: 256, Context: 64, Vector: 64, Double: 1, Single: 1, Axes: []int64{8, 12, 12}}
	control := f
	control.Concat = 16
	for name, f := range map[string]flux.Model{"plain": f, "control": control} {
		if got := f.Build(arch.Options{}).OpSet; got != 2 {
			t.Errorf("%s FLUX.1 asks for op set %d, want 2", name, got)
		}
	}

	block := func(n graph.Node, min int64) *graph.Model {
		return &graph.Model{Dims: []graph.Dim{{Name: "B", Min: min, Max: 2}}, Runs: []graph.Run{{Block: graph.Graph{Nodes: []graph.Node{n}}}}}
	}
	for name, c := range map[string]struct {
		m    *graph.Model
		want uint32
	}{
		"attention":    {block(graph.Node{Op: graph.OpAttention, In: make([]graph.ValueID, 3)}, 1), 1},
		"with a mask":  {block(graph.Node{Op: graph.OpAttention, In: make([]graph.ValueID, 4)}, 1), 2},
		"empty values": {block(graph.Node{Op: graph.OpAdd}, 0), 2},
		"of a LoRA":    {block(graph.Node{Op: graph.OpLowRankAdd}, 1), 2},
		"tanh":         {block(graph.Node{Op: graph.OpTanh}, 1), 4},
		"gate per row": {&graph.Model{Head: graph.Graph{
			Values: []graph.Value{{Shape: []graph.Expr{graph.D("B"), graph.Int(8)}}, {Shape: []graph.Expr{graph.D("B"), graph.Int(1)}}},
			Nodes:  []graph.Node{{Op: graph.OpMul, In: []graph.ValueID{0, 1}}},
		}}, 4},
		"1 + scale":      {block(graph.Node{Op: graph.OpRMSNorm, Attrs: graph.Attrs{Plus1: true}}, 1), 4},
		"scale by 1000":  {block(graph.Node{Op: graph.OpScale, Attrs: graph.Attrs{Factor: 1000}}, 1), 1},
		"scale by 0.001": {block(graph.Node{Op: graph.OpScale, Attrs: graph.Attrs{Factor: 0.001}}, 1), 4},
		"rope of halves": {block(graph.Node{Op: graph.OpRoPE, Attrs: graph.Attrs{Halves: true}}, 1), 4},
		"take":           {block(graph.Node{Op: graph.OpTake}, 1), 4},
		"of an entry":    {&graph.Model{Runs: []graph.Run{{Entry: &graph.Graph{Nodes: []graph.Node{{Op: graph.OpLowRank}}}}}}, 2},
		"{i+N}":          {&graph.Model{Runs: []graph.Run{{Block: graph.Graph{Weights: []graph.Weight{{Name: "blocks.{i+4}.gate"}}}}}}, 5},
		"16 runs":        {&graph.Model{Runs: make([]graph.Run, 16)}, 1},
		"17 runs":        {&graph.Model{Runs: make([]graph.Run, 17)}, 5},
		"nothing newer":  {block(graph.Node{Op: graph.OpAdd}, 1), 1},
	} {
		if got := c.m.MinOpSet(); got != c.want {
			t.Errorf("%s: op set %d, want %d", name, got, c.want)
		}
	}
}

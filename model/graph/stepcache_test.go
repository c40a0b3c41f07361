// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph_test

import (
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/flux"
	"github.com/distorch/distorch/model/arch/qwenimage"
	"github.com/distorch/distorch/model/arch/qwenimage21"
	"github.com/distorch/distorch/model/arch/wan"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// Expensive values that depend only on the conditioning are cached and move to the Once segment. These are
// the projections of text and image and their keys and values, but not a norm or a weight table. Invariant
// rows that share linears with other rows are cached separately.
func TestPart(t *testing.T) {
	text := wan.Model{Channels: 4, Concat: 4, Hidden: 48, Heads: 2, MLP: 96, Context: 32, Blocks: 2, Image: 16, ImageRows: 7}
	for name, c := range map[string]struct {
		model arch.Params
		dims  graph.Dims
		want  []string // of head, blocks and tail, in order
	}{
		"wan": {text, graph.Dims{"B": 1, "S_txt": 40, "T": 2, "h": 8, "w": 8}, []string{
			"head txt", "head img",
			"blocks txt.k", "blocks txt.v", "blocks img.k", "blocks img.v", "blocks txt.k", "blocks txt.v", "blocks img.k", "blocks img.v",
		}},
		"flux": {
			flux.Model{Channels: 4, Hidden: 64, Heads: 2, MLP: 256, Context: 64, Vector: 32, Double: 1, Single: 1, Axes: []int64{8, 12, 12}},
			graph.Dims{"B": 1, "S_txt": 40, "h": 8, "w": 8},
			[]string{"head txt", "head vector_in"},
		},
		"qwen-image 2.1": {
			qwenimage21.Model{Channels: 4, Hidden: 64, Heads: 2, MLP: 128, Context: 32, Blocks: 2, Axes: []int64{8, 12, 12}},
			graph.Dims{"B": 1, "S_txt": 20, "h": 8, "w": 8, "ref0_h": 4, "ref0_w": 6, "ref0_text_behind": 5},
			[]string{
				"transformer_blocks k.rotated.before", "transformer_blocks v.before", "transformer_blocks out.before", // leaves the stage
				"transformer_blocks k.rotated.before", "transformer_blocks v.before", "transformer_blocks out.before",
			},
		},
	} {
		p, err := graph.Specialise(c.model.Build(arch.Options{}), c.dims, tensor.BF16)
		if err != nil {
			t.Fatal(err)
		}
		var got []string
		before, blocks := left(p), p.Model.Blocks()
		for first := range blocks + 1 { // one stage per block; the first also has the head
			list, err := p.Stage(min(first, blocks), min(1, blocks-first), first == 0, first == blocks)
			if err != nil {
				t.Fatal(err)
			}
			same, err := p.StepInvariants(first == 0, first)
			if err != nil {
				t.Fatal(err)
			}
			for i, x := range same.AnalyseLaunches(list, first == blocks).Split(func(int) bool { return true }) {
				if x == nil {
					continue
				}
				whole := list[i].Segment
				for _, id := range x.Cached {
					got = append(got, whole.Name+" "+whole.Values[id].Name)
				}
				if all := whole.Cost.LinearFLOPs; x.Once.Cost.LinearFLOPs+x.Each.Cost.LinearFLOPs != all || x.Once.Cost.LinearFLOPs == 0 {
					t.Errorf("%s, %s: linears of %d and %d FLOPs, %d in all", name, whole.Name, x.Once.Cost.LinearFLOPs, x.Each.Cost.LinearFLOPs, all)
				}
				for k := range whole.Steps {
					if step := &whole.Steps[k]; step.Op == graph.OpLinear && x.Once.Steps[k].Skipped == x.Each.Steps[k].Skipped {
						t.Errorf("%s, %s: linear %s is in both parts or in none", name, whole.Name, whole.Values[step.Out[0]].Name)
					}
				}
			}
		}
		if d := cmp.Diff(c.want, got); d != "" {
			t.Errorf("%s keeps (-want +got):\n%s", name, d)
		}
		if d := cmp.Diff(before, left(p)); d != "" {
			t.Errorf("%s: the program itself has changed", name)
		}
	}
}

// A linear is split by rows if only some of them are step-invariant. It stays whole if all rows change.
func TestSharedWeights(t *testing.T) {
	reference := graph.Dims{"B": 1, "S_txt": 5, "h": 4, "w": 4, "ref0_h": 4, "ref0_w": 4}
	for name, c := range map[string]struct {
		model  arch.Params
		weight string
		want   int
	}{
		"what stands before the picture does not see it": {
			qwenimage21.Family{}.Smallest(), "transformer_blocks.{i}.img_mlp.out.weight", 2,
		},
		"references see the picture": {qwenimage.Family{}.Smallest(), "transformer_blocks.{i}.img_mlp.net.2.weight", 1},
	} {
		p, err := graph.Specialise(c.model.Build(arch.Options{}), reference, tensor.F32)
		if err != nil {
			t.Fatal(err)
		}
		s, steps := p.Runs[0].Block, 0
		for i := range s.Steps {
			for _, w := range s.Steps[i].Weights {
				if s.Weights[w].Name == c.weight {
					steps++
				}
			}
		}
		if steps != c.want {
			t.Errorf("%s: %d steps take %s, want %d", name, steps, c.weight, c.want)
		}
	}
}

// left lists the skipped steps of a program, whose results only taps would show.
func left(p *graph.Program) (out []string) {
	for _, s := range p.Segments() {
		for i := range s.Steps {
			if s.Steps[i].Skipped {
				out = append(out, s.Name+" "+s.Values[s.Steps[i].Out[0]].Name)
			}
		}
	}
	return out
}

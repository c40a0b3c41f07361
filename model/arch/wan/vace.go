// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package wan

import (
	"fmt"

	"github.com/distorch/distorch/model/arch/layers"
	"github.com/distorch/distorch/model/graph"
)

const (
	maxControls      = 2  // maximum number of control videos in a request
	maxControlBlocks = 32 // two runs of blocks each
)

// embedControls embeds the control videos.
func (p parts) embedControls(b *layers.Builder) layers.Val {
	s := p.video.Shape
	x := b.Reshape("vace_context.videos", layers.Shape(graph.Product(s[0], s[1]), s[2], s[3], s[4], s[5]), b.Cast("vace_context.cast", graph.Compute, b.Input(p.video)))
	x = b.Linear("vace_patch_embedding", "vace_patch_embedding", p.Hidden, p.Control*patch*patch, p.patches(b, "vace_context", x))
	return b.Reshape("control", p.control.Shape, x)
}

// controlled returns the runs of a VACE model. At regular intervals, a control block processes the control videos
// and adds its result to the stream (ComfyUI comfy/ldm/wan/model.py VaceWanModel).
func (p parts) controlled() (runs []graph.Run) {
	state, every := []graph.Value{p.stream, p.control}, p.Blocks/p.Controls
	for k := range p.Controls {
		at := k * every
		runs = append(runs, graph.Run{Name: fmt.Sprintf("control%d", at), Count: 1, Block: p.controlBlock(k, at), State: state})
		if every == 1 {
			continue
		}
		b := &layers.Builder{}
		x, control := b.Input(p.stream), b.Input(p.control)
		b.Output(p.block(b, at+1, x, p.view(b)), b.Reshape("control.next", p.control.Shape, control))
		runs = append(runs, graph.Run{Name: fmt.Sprintf("blocks%d", at+1), Count: every - 1, Block: b.Graph, State: state})
	}
	return runs
}

// controlBlock builds the model's block at, together with control block k.
func (p parts) controlBlock(k, at int64) graph.Graph {
	b := &layers.Builder{}
	x, control, strength := b.Input(p.stream), b.Input(p.control), b.Input(p.strength)
	v, weights := p.view(b), "vace_blocks."+nth(k)+"."
	out := p.block(b, at, x, v)

	n, s := graph.D("N"), p.stream.Shape
	videos := layers.Shape(s[0], n, s[1], s[2])
	if k == 0 {
		control = b.Reshape("before.videos", videos, b.Linear("before", weights+"before_proj", p.Hidden, p.Hidden, control))
		control = b.Like(graph.OpAdd, graph.Attrs{}, "begun.videos", control, b.Reshape("x.video", layers.Shape(s[0], graph.Int(1), s[1], s[2]), x))
		control = b.Reshape("begun", p.control.Shape, control)
	}
	b.Prefix = "control."
	control = p.layer(b, weights, control, v)
	b.Tap("vace_block."+nth(k)+".c", graph.TapAsIs, control)
	skip := b.Linear("skip", weights+"after_proj", p.Hidden, p.Hidden, control)
	b.Tap("vace_block."+nth(k)+".skip", graph.TapAsIs, skip)
	one := graph.Int(1)
	skip = b.Like(graph.OpMul, graph.Attrs{}, "strong", b.Reshape("skip.videos", videos, skip), b.Reshape("strengths", layers.Shape(one, n, one, one), strength))
	second := graph.Diff(n, one)
	skips := b.Split(skip, 1, []string{"skip.first", "skip.second"}, one, second)
	out = b.Like(graph.OpAdd, graph.Attrs{}, "told.first", out, b.Reshape("skip.first.tokens", s, skips[0]))
	b.Output(p.also(b, "told.second", out, b.Reshape("skip.second.tokens", layers.Shape(s[0], graph.Product(second, s[1]), s[2]), skips[1]), second), control)
	return b.Graph
}

// also computes x [B,S,D] + y [B,k·S,D]. k is 1, or 0 if y is absent.
func (p parts) also(b *layers.Builder, name string, x, y layers.Val, k graph.Expr) layers.Val {
	tokens := b.Graph.Values[x].Shape[1]
	without := graph.IfGreater(k, graph.Int(0), graph.Int(0), tokens)
	parts := b.Split(x, 1, []string{name + ".with", name + ".without"}, b.Graph.Values[y].Shape[1], without)
	sum := b.Like(graph.OpAdd, graph.Attrs{}, name+".sum", parts[0], y)
	return b.Concat(name, 1, tokens, sum, parts[1])
}

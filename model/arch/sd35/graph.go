// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package sd35

import (
	"fmt"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/layers"
	"github.com/distorch/distorch/model/graph"
)

// Model holds the hyper-parameters of a Stable Diffusion 3.5 transformer (Stability-AI/sd3.5 mmditx.py, ComfyUI
// comfy/ldm/modules/diffusionmodules/mmdit.py). Image and text are two streams with separate weights and joint
// attention, without rotary embeddings. The image's tokens use the centre of a grid of learned positions.
//
// Every forward takes x [B,Channels,h,w] and timestep [B]. The conditioning is context [B,S_txt,Context] and y
// [B,Pooled].
type Model struct {
	Channels int64 `json:"channels"`    // of the latent
	Hidden   int64 `json:"hidden"`      // D. The numbers of heads and of blocks are both D/64.
	Context  int64 `json:"context"`     // width of the text features
	Pooled   int64 `json:"pooled"`      // width of the pooled text features
	Grid     int64 `json:"grid"`        // rows and columns of the learned positions
	Dual     int64 `json:"dual_blocks"` // number of leading blocks with a second, image-only self-attention
}

const (
	headSize = 64
	patch    = 2
	pixels   = 8 // pixels per latent cell in each direction
	eps      = 1e-6
	wider    = 4 // expansion factor of a feed-forward layer
	maxGrid  = 1024
)

// Arch returns "sd35".
func (f Model) Arch() string { return name }

// blocks returns the number of blocks, which equals the number of heads.
func (f Model) blocks() int64 { return f.Hidden / headSize }

// parts holds the values and constants that the graphs of one model share.
type parts struct {
	Model
	x, timestep, context, y graph.Value
	img, txt, vec           graph.Value
	freqs, rows, columns    graph.Constant
}

// middle returns the first index of n rows or columns that are centred in the grid.
func (f Model) middle(n graph.Expr) graph.Expr {
	free := graph.Diff(graph.Int(f.Grid), n)
	return graph.Diff(free, graph.CeilDiv(free, graph.Int(2)))
}

func (f Model) shared() parts {
	b, d := graph.D("B"), graph.Int(f.Hidden)
	cells := layers.Shape(graph.D("H2"), graph.D("W2"))
	place := func(name string, axis int) graph.Constant {
		return graph.Constant{
			Name: name, Recipe: graph.Numbers, Shape: layers.Shape(graph.D("S_img")),
			Positions: []graph.Positions{{Grid: cells, Axes: []int{axis}, Start: layers.Shape(f.middle(cells[axis]))}},
		}
	}
	return parts{
		Model: f, x: layers.ModelInput("x", b, graph.Int(f.Channels), graph.D("h"), graph.D("w")), timestep: layers.ModelInput("timestep", b),
		context: layers.ModelInput("context", b, graph.D("S_txt"), graph.Int(f.Context)), y: layers.ModelInput("y", b, graph.Int(f.Pooled)),
		img: layers.Inner("img", b, graph.D("S_img"), d), txt: layers.Inner("txt", b, graph.D("S_txt"), d), vec: layers.Inner("vec", b, d),
		freqs: layers.Frequencies(), rows: place("rows", 0), columns: place("columns", 1),
	}
}

func (f Model) dims() []graph.Dim {
	return []graph.Dim{
		layers.Batch(), layers.TextTokens(),
		{Name: "h", Min: patch, Max: patch * f.Grid, Request: "height", Unit: pixels},
		{Name: "w", Min: patch, Max: patch * f.Grid, Request: "width", Unit: pixels},
		layers.Derived("H2", graph.CeilDiv(graph.D("h"), graph.Int(patch))),
		layers.Derived("W2", graph.CeilDiv(graph.D("w"), graph.Int(patch))),
		layers.Derived("S_img", graph.Product(graph.D("H2"), graph.D("W2"))),
		layers.Derived("S", graph.Sum(graph.D("S_txt"), graph.D("S_img"))),
	}
}

// Build returns the model's computation graph.
func (f Model) Build(arch.Options) *graph.Model {
	p := f.shared()
	m := &graph.Model{
		Arch:      name,
		Dims:      f.dims(),
		Inputs:    []graph.Value{p.x, p.timestep, p.context, p.y},
		Output:    graph.Value{Name: "out", Shape: p.x.Shape, Kind: graph.F32},
		Constants: []graph.Constant{p.freqs, p.rows, p.columns},
		Travel:    []graph.Value{p.vec},
		Head:      p.head(),
		Tail:      p.tail(),
	}
	first := int64(0)
	for _, r := range []struct {
		name      string
		count     int64
		img, text int // chunks of modulation
	}{{"dual_blocks", f.Dual, 9, 6}, {"joint_blocks", f.blocks() - 1 - f.Dual, 6, 6}, {"last_block", 1, 6, 2}} {
		if r.count > 0 {
			m.Runs = append(m.Runs, graph.Run{Name: r.name, Count: r.count, Block: p.block(first, r.img, r.text), State: []graph.Value{p.img, p.txt}})
			first += r.count
		}
	}
	return layers.Finish(m)
}

// head computes img, txt and vec. vec is silu of the embedded time and pooled text, the only form in which blocks
// use them.
func (p parts) head() graph.Graph {
	b := &layers.Builder{}
	x, timestep, context, y := b.Input(p.x), b.Input(p.timestep), b.Input(p.context), b.Input(p.y)
	freqs, rows, columns := b.Constant(p.freqs), b.Constant(p.rows), b.Constant(p.columns)
	d, features := p.Hidden, p.Channels*patch*patch
	tokens := b.Node(graph.OpPatchify, graph.Attrs{Patch: [2]int64{patch, patch}}, "x.tokens", graph.Compute,
		layers.Shape(graph.D("B"), graph.D("S_img"), graph.Int(features)), b.Cast("x.cast", graph.Compute, x))
	img := b.Linear("x_embedder", "x_embedder.proj", d, features, tokens)
	b.Tap("x_embedder", graph.TapAsIs, img)
	cells := b.Like(graph.OpAdd, graph.Attrs{}, "cells", b.Like(graph.OpScale, graph.Attrs{Factor: float64(p.Grid)}, "rows.first", rows), columns)
	places := b.Table("pos_embed", "pos_embed", cells, p.Grid*p.Grid, d)
	img = b.Like(graph.OpAdd, graph.Attrs{}, "img", img, b.Reshape("pos_embed.all", layers.Shape(graph.Int(1), graph.D("S_img"), graph.Int(d)), places))

	txt := b.Linear("txt", "context_embedder", d, p.Context, b.Cast("context.cast", graph.Compute, context))
	b.Tap("context_embedder", graph.TapAsIs, txt)
	time := p.embedded(b, "t_embedder", b.Sinusoid("time_embedding", 1, timestep, freqs))
	vec := b.Like(graph.OpAdd, graph.Attrs{}, "vec.sum", time, p.embedded(b, "y_embedder", b.Cast("y.cast", graph.Compute, y)))
	b.Output(img, txt, b.Like(graph.OpSiLU, graph.Attrs{}, "vec", vec))
	return b.Graph
}

// embedded computes mlp.2(silu(mlp.0(x))) for x [B,in].
func (p parts) embedded(b *layers.Builder, name string, x layers.Val) layers.Val {
	h := b.Linear(name+".mlp.0", name+".mlp.0", p.Hidden, b.Graph.Values[x].Shape[1].Value, x)
	h = b.Linear(name, name+".mlp.2", p.Hidden, p.Hidden, b.Like(graph.OpSiLU, graph.Attrs{}, name+".silu", h))
	b.Tap(name, graph.TapAsIs, h)
	return h
}

// block builds the block of a run that starts at the checkpoint's block first. ofImage and ofText are the numbers
// of modulation chunks. With two chunks, as in the last block, the text only supplies keys and values and is
// unchanged.
func (p parts) block(first int64, ofImage, ofText int) graph.Graph {
	b, at := &layers.Builder{}, "{i}"
	if first > 0 {
		at = fmt.Sprintf("{i+%d}", first)
	}
	img, txt, vec := b.Input(p.img), b.Input(p.txt), b.Input(p.vec)
	i, t := p.stream(b, at, "x", img, vec, ofImage), p.stream(b, at, "context", txt, vec, ofText)
	found := p.joint(b, i, t)
	img = p.after(b, i, found[1])
	b.Tap("block."+at+".x", graph.TapAsIs, img)
	if ofText == 2 {
		b.Output(img, b.Reshape("context.out", p.txt.Shape, txt))
		return b.Graph
	}
	txt = p.after(b, t, found[0])
	b.Tap("block."+at+".context", graph.TapAsIs, txt)
	b.Output(img, txt)
	return b.Graph
}

// stream is the image or the text in a block.
type stream struct {
	name    string
	weights string // prefix of the weights' names
	x       layers.Val
	// mod holds shift, scale and gate for the joint attention, the feed-forward layer and the second attention, in
	// this order. A stream may have only the first ones.
	mod []layers.Val
}

func (p parts) stream(b *layers.Builder, block, name string, x, vec layers.Val, chunks int) stream {
	s := stream{name: name, weights: fmt.Sprintf("joint_blocks.%s.%s_block.", block, name), x: x}
	parts := []string{"shift1", "scale1", "gate1", "shift2", "scale2", "gate2", "shift3", "scale3", "gate3"}
	s.mod = b.Modulation(name+".mod", s.weights+"adaLN_modulation.1", p.Hidden, vec, parts[:chunks]...)
	return s
}

// heads computes the normalised queries, normalised keys and values of LN(x)·(1+scale)+shift. first is the index
// of the shift in s.mod.
func (p parts) heads(b *layers.Builder, s stream, attention string, first int) [3]layers.Val {
	name, weights, d := s.name+"."+attention, s.weights+attention+".", graph.Int(p.Hidden)
	qkv := b.Linear(name+".qkv", weights+"qkv", 3*p.Hidden, p.Hidden, b.Modulated(name+".mod", s.x, s.mod[first+1], s.mod[first]))
	cut := b.Split(qkv, 2, []string{name + ".q_flat", name + ".k_flat", name + ".v_flat"}, d, d, d)
	of := b.Graph.Values[s.x].Shape
	in := func(name string, x layers.Val) layers.Val {
		return b.Reshape(name, layers.Shape(of[0], of[1], graph.Int(p.blocks()), graph.Int(headSize)), x)
	}
	return [3]layers.Val{
		b.RMSNorm(name+".q", weights+"ln_q.weight", eps, headSize, in(name+".q_raw", cut[0])),
		b.RMSNorm(name+".k", weights+"ln_k.weight", eps, headSize, in(name+".k_raw", cut[1])),
		in(name+".v", cut[2]),
	}
}

// joint builds the joint attention and returns its results for the text and the image.
func (p parts) joint(b *layers.Builder, img, txt stream) []layers.Val {
	t, i, all := p.heads(b, txt, "attn", 0), p.heads(b, img, "attn", 0), graph.D("S")
	o := b.Attention(b.Concat("q", 1, all, t[0], i[0]), b.Concat("k", 1, all, t[1], i[1]), b.Concat("v", 1, all, t[2], i[2]))
	return b.Split(o, 1, []string{"context.found", "x.found"}, graph.D("S_txt"), graph.D("S_img"))
}

// after adds the attention's result and the feed-forward layer to a stream.
func (p parts) after(b *layers.Builder, s stream, found layers.Val) layers.Val {
	d, gated := p.Hidden, func(name string, x, gate, y layers.Val) layers.Val {
		return b.Like(graph.OpGatedAdd, graph.Attrs{}, s.name+name, x, gate, y)
	}
	x := gated(".attended", s.x, s.mod[2], b.Linear(s.name+".proj", s.weights+"attn.proj", d, d, found))
	if len(s.mod) > 6 {
		b.Prefix = "own."
		own := p.heads(b, s, "attn2", 6)
		found = b.Attention(own[0], own[1], own[2])
		b.Prefix = ""
		y := b.Linear(s.name+".proj2", s.weights+"attn2.proj", d, d, found)
		x = gated(".attended2", x, s.mod[8], y)
	}
	h := b.Linear(s.name+".fc1", s.weights+"mlp.fc1", wider*d, d, b.Modulated(s.name+".mlp.mod", x, s.mod[4], s.mod[3]))
	h = b.Linear(s.name+".fc2", s.weights+"mlp.fc2", d, wider*d, b.Like(graph.OpGELUTanh, graph.Attrs{}, s.name+".gelu", h))
	return gated(".out", x, s.mod[5], h)
}

// tail projects the image back to the latent. The linear's features are ordered by row, column and channel.
func (p parts) tail() graph.Graph {
	b := &layers.Builder{}
	img, vec := b.Input(p.img), b.Input(p.vec)
	mod := b.Modulation("final_layer.mod", "final_layer.adaLN_modulation.1", p.Hidden, vec, "shift", "scale")
	const cells = patch * patch
	out := b.Linear("final_layer", "final_layer.linear", cells*p.Channels, p.Hidden, b.Modulated("final_layer.in", img, mod[1], mod[0]))
	b.Tap("final_layer", graph.TapAsIs, out)
	n, tokens, c := graph.D("B"), graph.D("S_img"), graph.Int(p.Channels)
	out = b.Reshape("out.cells", layers.Shape(n, tokens, graph.Int(cells), c), out)
	out = b.Node(graph.OpTranspose, graph.Attrs{Perm: []int{0, 1, 3, 2}}, "out.channels", graph.Compute, layers.Shape(n, tokens, c, graph.Int(cells)), out)
	out = b.Reshape("out.patches", layers.Shape(n, tokens, graph.Int(cells*p.Channels)), out)
	out = b.Node(graph.OpUnpatchify, graph.Attrs{Patch: [2]int64{patch, patch}}, "out.compute", graph.Compute, p.x.Shape, out)
	b.Output(b.Cast("out", graph.F32, out))
	return b.Graph
}

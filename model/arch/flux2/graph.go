// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package flux2

import (
	"fmt"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/layers"
	"github.com/distorch/distorch/model/graph"
)

// Model holds the hyper-parameters of a FLUX.2 transformer (BFL src/flux2, diffusers transformer_flux2.py). It has
// FLUX.1's two runs of blocks, without biases and with gated feed-forward layers. All blocks of a run share one
// modulation. Each latent cell is one token.
//
// Every forward takes x [B,Channels,h,w] and timestep [B]. The conditioning is context [B,S_txt,Context], guidance
// [B] if the model uses it, and ref.0 … ref.7 [B,Channels,h_k,w_k]. Absent references cost nothing.
type Model struct {
	Channels int64   `json:"channels"`      // of the latent
	Hidden   int64   `json:"hidden"`        // D
	Heads    int64   `json:"heads"`         //
	MLP      int64   `json:"mlp"`           // width of the feed-forward layers, after the gate
	Context  int64   `json:"context"`       // width of the text features
	Double   int64   `json:"double_blocks"` //
	Single   int64   `json:"single_blocks"` //
	Axes     []int64 `json:"axes_dim"`      // RoPE dimensions of index, row, column, text token; they add up to the head size
	Guidance bool    `json:"guidance_embed"`
}

const (
	theta     = 2000
	timeScale = 1000
	pixels    = 16 // pixels per latent cell in each direction
	refs      = 8  // maximum number of reference latents
	refIndex  = 10 // distance between two references on the index axis
)

// Arch returns "flux2".
func (f Model) Arch() string { return name }

func (f Model) headSize() int64 { return f.Hidden / f.Heads }

// parts holds the values and constants that the graphs of one model share.
type parts struct {
	Model
	x, timestep, guidance, context graph.Value
	refs                           []graph.Value
	img, txt, joint                graph.Value
	modImg, modTxt, modSingle, vec graph.Value
	cos, sin, freqs                graph.Constant
}

func (f Model) shared() parts {
	b, d, tokens := graph.D("B"), graph.Int(f.Hidden), graph.D("S")
	positions := []graph.Positions{
		{Grid: layers.Shape(graph.D("S_txt")), Axes: []int{-1, -1, -1, 0}},
		{Grid: layers.Shape(graph.D("h"), graph.D("w")), Axes: []int{-1, 0, 1, -1}},
	}
	p := parts{Model: f}
	for k := range refs {
		p.refs = append(p.refs, graph.Value{Name: fmt.Sprintf("ref.%d", k), Shape: layers.Shape(b, graph.Int(f.Channels), layers.RefDim(k, "h"), layers.RefDim(k, "w")), Kind: graph.F32})
		positions = append(positions, refPositions(k))
	}
	rope := func(name string, r graph.Recipe) graph.Constant {
		return graph.Constant{Name: name, Recipe: r, Theta: theta, Axes: f.Axes, Shape: layers.Shape(tokens, graph.Int(f.headSize()/2)), Positions: positions}
	}
	p.x, p.timestep = layers.ModelInput("x", b, graph.Int(f.Channels), graph.D("h"), graph.D("w")), layers.ModelInput("timestep", b)
	p.context, p.guidance = layers.ModelInput("context", b, graph.D("S_txt"), graph.Int(f.Context)), layers.ModelInput("guidance", b)
	p.img, p.txt, p.joint = layers.Inner("img", b, graph.D("S_img"), d), layers.Inner("txt", b, graph.D("S_txt"), d), layers.Inner("joint", b, tokens, d)
	p.modImg, p.modTxt = layers.Inner("mod_img", b, graph.Int(6*f.Hidden)), layers.Inner("mod_txt", b, graph.Int(6*f.Hidden))
	p.modSingle, p.vec = layers.Inner("mod_single", b, graph.Int(3*f.Hidden)), layers.Inner("vec", b, d)
	p.cos, p.sin, p.freqs = rope("rope.cos", graph.RopeCos), rope("rope.sin", graph.RopeSin), layers.Frequencies()
	return p
}

// methods returns ComfyUI's names of the reference methods, indexed by the parameter ref_method.
func methods() []string { return []string{"index", "offset", "uxo"} }

// refPositions returns the rotary positions of reference k's tokens for the request's
// method (ComfyUI comfy/ldm/flux/model.py).
func refPositions(k int) graph.Positions {
	zero, method := graph.Int(0), graph.D("ref_method")
	choose := func(index, offset, uxo graph.Expr) graph.Expr {
		return graph.IfGreater(method, graph.Int(1), uxo, graph.IfGreater(method, zero, offset, index))
	}
	behind := func(side string) graph.Expr { // the image and the earlier references
		end := graph.D(side)
		for i := range k {
			end = graph.Sum(end, layers.RefDim(i, side))
		}
		return end
	}
	down, right := zero, zero
	if k > 0 {
		down, right = layers.RefDim(k, "down"), layers.RefDim(k, "right")
	}
	return graph.Positions{
		Grid: layers.Shape(layers.RefDim(k, "h"), layers.RefDim(k, "w")), Axes: []int{-1, 0, 1, -1},
		Start: layers.Shape(choose(graph.Int(refIndex*int64(k+1)), graph.Int(1), zero), choose(zero, down, behind("h")), choose(zero, right, behind("w")), zero),
	}
}

func dims() []graph.Dim {
	out := []graph.Dim{
		layers.Batch(), layers.TextTokens(),
		{Name: "h", Min: 1, Max: 512, Request: "height", Unit: pixels},
		{Name: "w", Min: 1, Max: 512, Request: "width", Unit: pixels},
		{Name: "ref_method", Max: int64(len(methods()) - 1), Request: "ref_method", Unit: 1, Choice: true},
	}
	of, tokens := layers.RefCells(refs, pixels)
	out, tokens = append(out, of...), append([]graph.Expr{graph.Product(graph.D("h"), graph.D("w"))}, tokens...)
	out = append(out, layers.RefOffsets(refs)...)
	return append(out, layers.Derived("S_img", graph.Sum(tokens...)), layers.Derived("S", graph.Sum(graph.D("S_txt"), graph.D("S_img"))))
}

// Build returns the model's computation graph.
func (f Model) Build(o arch.Options) *graph.Model {
	p := f.shared()
	guidance := f.Guidance && !o.OmitGuidance
	inputs := []graph.Value{p.x, p.timestep, p.context}
	if guidance {
		inputs = append(inputs, p.guidance)
	}
	return layers.Finish(&graph.Model{
		Arch:      name,
		Dims:      dims(),
		Inputs:    append(inputs, p.refs...),
		Output:    graph.Value{Name: "out", Shape: p.x.Shape, Kind: graph.F32},
		Constants: []graph.Constant{p.cos, p.sin, p.freqs},
		Travel:    []graph.Value{p.modImg, p.modTxt, p.modSingle, p.vec},
		Head:      p.head(guidance),
		Runs: []graph.Run{
			{Name: "double_blocks", Count: f.Double, Block: p.doubleBlock(), State: []graph.Value{p.img, p.txt}},
			{Name: "single_blocks", Count: f.Single, Entry: p.join(), Block: p.singleBlock(), State: []graph.Value{p.joint}},
		},
		Tail: p.tail(),
	})
}

func begin() *layers.Builder { return &layers.Builder{Unbiased: true} }

// head computes img, txt, the modulations of all blocks, and vec for the tail.
func (p parts) head(guidance bool) graph.Graph {
	b := begin()
	x, timestep, context := b.Input(p.x), b.Input(p.timestep), b.Input(p.context)
	var g layers.Val
	if guidance {
		g = b.Input(p.guidance)
	}
	freqs := b.Constant(p.freqs)
	d := p.Hidden
	cells := func(name string, n graph.Expr, x layers.Val) layers.Val {
		return b.Node(graph.OpPatchify, graph.Attrs{Patch: [2]int64{1, 1}}, name+".tokens", graph.Compute,
			layers.Shape(graph.D("B"), n, graph.Int(p.Channels)), b.Cast(name+".cast", graph.Compute, x))
	}
	tokens := []layers.Val{cells("x", graph.Product(graph.D("h"), graph.D("w")), x)}
	for k, r := range p.refs {
		tokens = append(tokens, cells(r.Name, layers.RefCellsOf(k), b.Input(r)))
	}
	img := b.Linear("img", "img_in", d, p.Channels, b.Concat("tokens", 1, graph.D("S_img"), tokens...))
	txt := b.Linear("txt", "txt_in", d, p.Context, b.Cast("context.cast", graph.Compute, context))
	vec := b.EmbedNumber("time_in", d, b.Sinusoid("time_embedding", timeScale, timestep, freqs))
	if guidance {
		e := b.Sinusoid("guidance_embedding", timeScale, b.Cast("guidance.cast", graph.Compute, g), freqs)
		vec = b.Like(graph.OpAdd, graph.Attrs{}, "vec", vec, b.EmbedNumber("guidance_in", d, e))
	}
	b.Tap("vec", graph.TapAsIs, vec)
	silu := b.Like(graph.OpSiLU, graph.Attrs{}, "vec.silu", vec)
	modImg := b.Linear("mod_img", "double_stream_modulation_img.lin", 6*d, d, silu)
	modTxt := b.Linear("mod_txt", "double_stream_modulation_txt.lin", 6*d, d, silu)
	modSingle := b.Linear("mod_single", "single_stream_modulation.lin", 3*d, d, silu)
	b.Tap("mod_img", graph.TapAsIs, modImg)
	b.Tap("mod_single", graph.TapAsIs, modSingle)
	b.Output(img, txt, modImg, modTxt, modSingle, vec)
	return b.Graph
}

// gated computes silu(g)·u, where g and u are the halves of x [B,S,2·MLP].
func (p parts) gated(b *layers.Builder, name string, x layers.Val) layers.Val {
	half := b.Split(x, 2, []string{name + ".gate", name + ".up"}, graph.Int(p.MLP), graph.Int(p.MLP))
	return b.Like(graph.OpMul, graph.Attrs{}, name+".gated", b.Like(graph.OpSiLU, graph.Attrs{}, name+".silu", half[0]), half[1])
}

// stream holds one stream's values between a double block's attention and feed-forward halves.
type stream struct {
	name    string
	tokens  graph.Expr
	x       layers.Val
	mod     []layers.Val // shift1, scale1, gate1, shift2, scale2, gate2
	q, k, v layers.Val
}

func (p parts) doubleBlock() graph.Graph {
	b := begin()
	img, txt := b.Input(p.img), b.Input(p.txt)
	modImg, modTxt := b.Input(p.modImg), b.Input(p.modTxt)
	cos, sin := b.Constant(p.cos), b.Constant(p.sin)
	chunks := func(name string, m layers.Val) []layers.Val {
		return b.Chunks(name, p.Hidden, m, "shift1", "scale1", "gate1", "shift2", "scale2", "gate2")
	}
	t := &stream{name: "txt", tokens: graph.D("S_txt"), x: txt, mod: chunks("mod_txt", modTxt)}
	i := &stream{name: "img", tokens: graph.D("S_img"), x: img, mod: chunks("mod_img", modImg)}
	for _, s := range []*stream{t, i} {
		weights := "double_blocks.{i}." + s.name + "_attn."
		qkv := b.Linear(s.name+"_attn.qkv", weights+"qkv", 3*p.Hidden, p.Hidden, b.Modulated(s.name+"_mod1", s.x, s.mod[1], s.mod[0]))
		s.q, s.k, s.v, _ = b.Heads(s.name+"_attn", weights+"norm", p.Heads, p.headSize(), qkv, 0)
	}
	all := graph.D("S")
	q, k, v := b.Concat("q", 1, all, t.q, i.q), b.Concat("k", 1, all, t.k, i.k), b.Concat("v", 1, all, t.v, i.v)
	o := b.Split(b.Attend(q, k, v, cos, sin), 1, []string{"txt_attn.attn", "img_attn.attn"}, t.tokens, i.tokens)
	txtOut, imgOut := p.feedForward(b, t, o[0]), p.feedForward(b, i, o[1])
	b.Tap("double.{i}.img", graph.TapAsIs, imgOut)
	b.Tap("double.{i}.txt", graph.TapAsIs, txtOut)
	b.Output(imgOut, txtOut)
	return b.Graph
}

// feedForward is the second half of a double block for one stream.
func (p parts) feedForward(b *layers.Builder, s *stream, attn layers.Val) layers.Val {
	weights := "double_blocks.{i}." + s.name
	y := b.Linear(s.name+"_attn.proj", weights+"_attn.proj", p.Hidden, p.Hidden, attn)
	x := b.Like(graph.OpGatedAdd, graph.Attrs{}, s.name+".attended", s.x, s.mod[2], y)
	h := b.Linear(s.name+"_mlp.0", weights+"_mlp.0", 2*p.MLP, p.Hidden, b.Modulated(s.name+"_mod2", x, s.mod[4], s.mod[3]))
	h = b.Linear(s.name+"_mlp.2", weights+"_mlp.2", p.Hidden, p.MLP, p.gated(b, s.name+"_mlp", h))
	return b.Like(graph.OpGatedAdd, graph.Attrs{}, s.name+".out", x, s.mod[5], h)
}

// join makes the single blocks' stream: text first.
func (p parts) join() *graph.Graph {
	b := begin()
	img, txt := b.Input(p.img), b.Input(p.txt)
	b.Output(b.Concat("joint", 1, graph.D("S"), txt, img))
	return &b.Graph
}

func (p parts) singleBlock() graph.Graph {
	b := begin()
	x, m := b.Input(p.joint), b.Input(p.modSingle)
	cos, sin := b.Constant(p.cos), b.Constant(p.sin)
	mod := b.Chunks("mod_single", p.Hidden, m, "shift", "scale", "gate")
	const weights = "single_blocks.{i}."
	u := b.Linear("linear1", weights+"linear1", 3*p.Hidden+2*p.MLP, p.Hidden, b.Modulated("joint_mod", x, mod[1], mod[0]))
	q, k, v, mlp := b.Heads("attn", weights+"norm", p.Heads, p.headSize(), u, 2*p.MLP)
	both := b.Concat("linear2_in", 2, graph.Int(p.Hidden+p.MLP), b.Attend(q, k, v, cos, sin), p.gated(b, "mlp", mlp))
	out := b.Like(graph.OpGatedAdd, graph.Attrs{}, "joint.out", x, mod[2], b.Linear("linear2", weights+"linear2", p.Hidden, p.Hidden+p.MLP, both))
	b.Tap("single.{i}", graph.TapAsIs, out)
	b.Output(out)
	return b.Graph
}

// tail projects the image's tokens back to the latent.
func (p parts) tail() graph.Graph {
	b := begin()
	x, vec := b.Input(p.joint), b.Input(p.vec)
	names, extents := []string{"txt", "img"}, layers.Shape(graph.D("S_txt"), graph.Product(graph.D("h"), graph.D("w")))
	for k, r := range p.refs {
		names, extents = append(names, r.Name), append(extents, layers.RefCellsOf(k))
	}
	img := b.Split(x, 1, names, extents...)[1]
	silu := b.Like(graph.OpSiLU, graph.Attrs{}, "vec.silu", vec)
	mod := b.Modulation("adaLN", "final_layer.adaLN_modulation.1", p.Hidden, silu, "shift", "scale")
	tokens := b.Linear("final_layer", "final_layer.linear", p.Channels, p.Hidden, b.Modulated("img_mod", img, mod[1], mod[0]))
	out := b.Node(graph.OpUnpatchify, graph.Attrs{Patch: [2]int64{1, 1}}, "out.compute", graph.Compute, p.x.Shape, tokens)
	b.Output(b.Cast("out", graph.F32, out))
	return b.Graph
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package nextdit

import (
	"errors"
	"fmt"
	"slices"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/layers"
	"github.com/distorch/distorch/model/graph"
)

// Sizes holds the hyper-parameters of both families (ComfyUI comfy/ldm/lumina/model.py, diffusers
// transformer_lumina2.py and transformer_z_image.py). Text and image first pass through separate refiner blocks,
// then through one run of joint blocks.
//
// Every forward takes x [B,Channels,h,w] and timestep [B]. The conditioning is context [B,S_txt,Context] without
// padding.
type Sizes struct {
	Channels      int64   `json:"channels"`       // of the latent
	Hidden        int64   `json:"hidden"`         // D
	Heads         int64   `json:"heads"`          // of queries
	KVHeads       int64   `json:"kv_heads"`       // of keys and values, for grouped-query attention
	MLP           int64   `json:"mlp"`            // width of the feed-forward layers, after the gate
	Context       int64   `json:"context"`        // width of the text features
	Time          int64   `json:"time"`           // width of the embedded time
	TimeInner     int64   `json:"time_inner"`     // width of the time embedder's hidden layer
	TextRefiners  int64   `json:"text_refiners"`  // text-only blocks
	ImageRefiners int64   `json:"image_refiners"` // image-only blocks
	Layers        int64   `json:"layers"`         // joint blocks
	Axes          []int64 `json:"axes_dim"`       // RoPE dimensions of text token, row, column; they add up to the head size
}

const (
	patch  = 2
	pixels = 8 // pixels per latent cell in each direction
	eps    = 1e-5
)

func (s Sizes) headSize() int64 { return s.Hidden / s.Heads }

// form holds the differences between the families, other than their sizes.
type form struct {
	name       string
	theta      float64
	timeScale  float64
	headEps    float64 // of the norms of queries and keys
	modulation string  // name of a block's modulation linear. The one ending in .1 follows a SiLU.
	// multiple is the length to whose multiples text and image are padded, each with a learned token. 0 disables
	// padding. With padding, the text's positions start at 1 and the image comes first, as in diffusers.
	multiple int64
}

// parts holds the values and constants that the graphs of one model share.
type parts struct {
	Sizes
	form
	x, timestep, context graph.Value
	img, txt, joint      graph.Value
	time                 graph.Value // embedded
	// Token counts before padding (cells, words) and after it (image, text).
	cells, image, words, text graph.Expr
	ofText, ofImage, ofBoth   rotation
	freqs, ones, zeros, fill  graph.Constant
}

// rotation holds the tables of a rotary embedding.
type rotation struct{ cos, sin graph.Constant }

func (f form) padded() bool { return f.multiple > 0 }

func (s Sizes) shared(f form) parts {
	b, d, zero := graph.D("B"), graph.Int(s.Hidden), graph.Int(0)
	p := parts{Sizes: s, form: f, cells: graph.D("S_img"), image: graph.D("S_img"), words: graph.D("S_txt"), text: graph.D("S_txt")}
	first := zero
	if f.padded() {
		p.cells, p.text, first = graph.D("S_x"), graph.D("S_cap"), graph.Int(1)
	}
	p.x, p.timestep = layers.ModelInput("x", b, graph.Int(s.Channels), graph.D("h"), graph.D("w")), layers.ModelInput("timestep", b)
	p.context = layers.ModelInput("context", b, p.words, graph.Int(s.Context))
	p.img, p.txt, p.joint = layers.Inner("img", b, p.image, d), layers.Inner("txt", b, p.text, d), layers.Inner("joint", b, graph.D("S"), d)
	p.time = layers.Inner("time", b, graph.Int(s.Time))

	text := []graph.Positions{{Grid: layers.Shape(p.text), Axes: []int{0, -1, -1}, Start: layers.Shape(first, zero, zero)}}
	image := []graph.Positions{{
		Grid: layers.Shape(graph.CeilDiv(graph.D("h"), graph.Int(patch)), graph.CeilDiv(graph.D("w"), graph.Int(patch))),
		Axes: []int{-1, 0, 1}, Start: layers.Shape(graph.Sum(p.text, first), zero, zero),
	}}
	if f.padded() {
		image = append(image, graph.Positions{Grid: layers.Shape(graph.Diff(p.image, p.cells)), Axes: []int{-1, -1, -1}})
	}
	rope := func(name string, tokens graph.Expr, positions []graph.Positions) rotation {
		table := func(name string, r graph.Recipe) graph.Constant {
			return graph.Constant{Name: name, Recipe: r, Theta: f.theta, Axes: s.Axes, Shape: layers.Shape(tokens, graph.Int(s.headSize()/2)), Positions: positions}
		}
		return rotation{table(name+".cos", graph.RopeCos), table(name+".sin", graph.RopeSin)}
	}
	p.ofText, p.ofImage = rope("text.rope", p.text, text), rope("image.rope", p.image, image)
	p.ofBoth = rope("rope", graph.D("S"), slices.Concat(inOrder(f, text, image)...))

	p.freqs, p.ones, p.zeros = layers.Frequencies(), layers.Filled("ones", 1, b), layers.Filled("zeros", 0, b, d)
	p.fill = layers.Filled("fill", 0, b, graph.Int(max(1, f.multiple)))
	return p
}

// inOrder returns text and image in the order of the joint stream.
func inOrder[T any](f form, text, image T) []T {
	if f.padded() {
		return []T{image, text}
	}
	return []T{text, image}
}

func (p parts) dims() []graph.Dim {
	filled := func(n graph.Expr) graph.Expr {
		return graph.Product(graph.Int(p.multiple), graph.CeilDiv(n, graph.Int(p.multiple)))
	}
	out := []graph.Dim{
		layers.Batch(), layers.TextTokens(),
		{Name: "h", Min: 2, Max: 1024, Request: "height", Unit: pixels},
		{Name: "w", Min: 2, Max: 1024, Request: "width", Unit: pixels},
	}
	cells := graph.Product(graph.CeilDiv(graph.D("h"), graph.Int(patch)), graph.CeilDiv(graph.D("w"), graph.Int(patch)))
	if p.padded() {
		out = append(out, layers.Derived("S_x", cells), layers.Derived("S_cap", filled(p.words)), layers.Derived("S_img", filled(p.cells)))
	} else {
		out = append(out, layers.Derived("S_img", cells))
	}
	return append(out, layers.Derived("S", graph.Sum(p.text, p.image)))
}

// build returns the model's computation graph.
func (s Sizes) build(f form) *graph.Model {
	p := s.shared(f)
	m := &graph.Model{
		Arch:      f.name,
		Dims:      p.dims(),
		Inputs:    []graph.Value{p.x, p.timestep, p.context},
		Output:    graph.Value{Name: "out", Shape: p.x.Shape, Kind: graph.F32},
		Constants: []graph.Constant{p.ofBoth.cos, p.ofBoth.sin, p.ofText.cos, p.ofText.sin, p.ofImage.cos, p.ofImage.sin, p.freqs, p.ones, p.zeros},
		Travel:    []graph.Value{p.time},
		Head:      p.head(),
		Runs: []graph.Run{
			{Name: "noise_refiner", Count: s.ImageRefiners, Block: p.run("noise_refiner.{i}", p.ofImage, p.img, p.txt), State: []graph.Value{p.img, p.txt}},
			{Name: "layers", Count: s.Layers, Entry: p.join(), Block: p.run("layers.{i}", p.ofBoth, p.joint), State: []graph.Value{p.joint}},
		},
		Tail: p.tail(),
	}
	if f.padded() {
		m.Constants = append(m.Constants, p.fill)
	}
	return layers.Finish(m)
}

// head computes the image's tokens, the embedded time and the refined text.
func (p parts) head() graph.Graph {
	b := &layers.Builder{}
	x, timestep, context := b.Input(p.x), b.Input(p.timestep), b.Input(p.context)
	d, features := p.Hidden, p.Channels*patch*patch
	tokens := b.Node(graph.OpPatchify, graph.Attrs{Patch: [2]int64{patch, patch}}, "x.patches", graph.Compute,
		layers.Shape(graph.D("B"), p.cells, graph.Int(features)), b.Cast("x.cast", graph.Compute, x))
	img := b.Linear("x_embedder", "x_embedder", d, features, p.turned(b, "x.tokens", p.cells, p.Channels, patch*patch, tokens))

	// The model takes 1 - sigma.
	left := b.Like(graph.OpAdd, graph.Attrs{}, "signal", b.Like(graph.OpScale, graph.Attrs{Factor: -1}, "timestep.negative", timestep), b.Constant(p.ones))
	time := b.Sinusoid("time_embedding", p.timeScale, left, b.Constant(p.freqs))
	time = b.Linear("t_embedder.mlp.0", "t_embedder.mlp.0", p.TimeInner, b.Graph.Values[time].Shape[1].Value, time)
	time = b.Linear("t_embedder", "t_embedder.mlp.2", p.Time, p.TimeInner, b.Like(graph.OpSiLU, graph.Attrs{}, "t_embedder.silu", time))
	b.Tap("t_embedder", graph.TapAsIs, time)

	txt := b.RMSNorm("cap_embedder.norm", "cap_embedder.0.weight", eps, p.Context, b.Cast("context.cast", graph.Compute, context))
	txt = b.Linear("cap_embedder", "cap_embedder.1", d, p.Context, txt)
	b.Tap("cap_embedder", graph.TapAsIs, txt)
	if p.padded() {
		fill := b.Constant(p.fill)
		img = p.filled(b, "x_pad_token", p.cells, p.image, img, fill)
		txt = p.filled(b, "cap_pad_token", p.words, p.text, txt, fill)
	}
	cos, sin := b.Constant(p.ofText.cos), b.Constant(p.ofText.sin)
	for i := range p.TextRefiners {
		name := fmt.Sprintf("context_refiner.%d", i)
		b.Prefix = name + "."
		txt = p.block(b, name, txt, cos, sin, plain{b})
		b.Tap(name, graph.TapAsIs, txt)
	}
	b.Output(img, txt, time)
	return b.Graph
}

// turned transposes the features of x [B,n,a·b] from (a,b) to (b,a). In these models, patches have the channel
// last.
func (p parts) turned(b *layers.Builder, name string, n graph.Expr, rows, columns int64, x layers.Val) layers.Val {
	batch, r, c := graph.D("B"), graph.Int(rows), graph.Int(columns)
	x = b.Reshape(name+".apart", layers.Shape(batch, n, r, c), x)
	x = b.Node(graph.OpTranspose, graph.Attrs{Perm: []int{0, 1, 3, 2}}, name+".turned", graph.Compute, layers.Shape(batch, n, c, r), x)
	return b.Reshape(name, layers.Shape(batch, n, graph.Int(rows*columns)), x)
}

// filled pads x from n to to tokens with a learned token. It appends the maximum padding and drops the excess.
func (p parts) filled(b *layers.Builder, weight string, n, to graph.Expr, x, fill layers.Val) layers.Val {
	batch, more, all := graph.D("B"), graph.Int(p.multiple), graph.Sum(n, graph.Int(p.multiple))
	tokens := b.Table(weight, weight, fill, 1, p.Hidden)
	x = b.Concat(weight+".behind", 1, all, x, b.Reshape(weight+".batch", layers.Shape(batch, more, graph.Int(p.Hidden)), tokens))
	return b.Split(x, 1, []string{weight + ".filled", weight + ".over"}, to, graph.Diff(all, to))[0]
}

// modulation applies the time conditioning within a block.
type modulation interface {
	// scaled computes x, or x·(1+scale).
	scaled(name string, i int, x layers.Val) layers.Val
	// added computes x+y, or x+tanh(gate)·y.
	added(name string, i int, x, y layers.Val) layers.Val
}

// plain is the modulation of blocks without time conditioning.
type plain struct{ *layers.Builder }

func (m plain) scaled(_ string, _ int, x layers.Val) layers.Val { return x }

func (m plain) added(name string, _ int, x, y layers.Val) layers.Val {
	return m.Like(graph.OpAdd, graph.Attrs{}, name, x, y)
}

// timed holds the scales and gates [B,D] of a block's two halves.
type timed struct {
	*layers.Builder
	scales, gates [2]layers.Val
	zeros         layers.Val
}

func (m timed) scaled(name string, i int, x layers.Val) layers.Val {
	return m.Like(graph.OpModulate, graph.Attrs{}, name, x, m.scales[i], m.zeros)
}

func (m timed) added(name string, i int, x, y layers.Val) layers.Val {
	return m.Like(graph.OpGatedAdd, graph.Attrs{}, name, x, m.Like(graph.OpTanh, graph.Attrs{}, name+".gate", m.gates[i]), y)
}

// run builds a block that changes state and passes the others through.
func (p parts) run(weights string, r rotation, state graph.Value, others ...graph.Value) graph.Graph {
	b := &layers.Builder{}
	x := b.Input(state)
	var kept []layers.Val
	for _, v := range others {
		kept = append(kept, b.Reshape(v.Name+".kept", v.Shape, b.Input(v)))
	}
	time := b.Input(p.time)
	if !p.padded() {
		time = b.Like(graph.OpSiLU, graph.Attrs{}, "time.silu", time)
	}
	c := b.Chunks("mod", p.Hidden, b.Linear("mod", weights+"."+p.modulation, 4*p.Hidden, p.Time, time), "scale1", "gate1", "scale2", "gate2")
	m := timed{b, [2]layers.Val{c[0], c[2]}, [2]layers.Val{c[1], c[3]}, b.Unshifted(p.Hidden, p.zeros)}
	cos, sin := b.Constant(r.cos), b.Constant(r.sin)
	x = p.block(b, weights, x, cos, sin, m)
	b.Tap(weights, graph.TapAsIs, x)
	b.Output(append([]layers.Val{x}, kept...)...)
	return b.Graph
}

// block builds attention and a gated feed-forward layer, each between two norms.
func (p parts) block(b *layers.Builder, weights string, x, cos, sin layers.Val, m modulation) layers.Val {
	b.Unbiased = true
	defer func() { b.Unbiased = false }()
	d, size, of := p.Hidden, p.headSize(), b.Graph.Values[x].Shape
	norm := func(name string, x layers.Val) layers.Val {
		return b.RMSNorm(name, weights+"."+name+".weight", eps, d, x)
	}
	linear := func(name string, n, k int64, x layers.Val) layers.Val {
		return b.Linear(name, weights+"."+name, n, k, x)
	}
	heads := func(name string, n int64, x layers.Val) layers.Val {
		return b.Reshape(name, layers.Shape(of[0], of[1], graph.Int(n), graph.Int(size)), x)
	}
	kv := p.KVHeads * size
	qkv := linear("attention.qkv", d+2*kv, d, m.scaled("attention.in", 0, norm("attention_norm1", x)))
	cut := b.Split(qkv, 2, []string{"q_flat", "k_flat", "v_flat"}, graph.Int(d), graph.Int(kv), graph.Int(kv))
	q := b.RMSNorm("q", weights+".attention.q_norm.weight", p.headEps, size, heads("q_raw", p.Heads, cut[0]))
	k := b.RMSNorm("k_normed", weights+".attention.k_norm.weight", p.headEps, size, heads("k_raw", p.KVHeads, cut[1]))
	o := b.Attend(q, b.Repeated("k", p.Heads, k), b.Repeated("v", p.Heads, heads("v_raw", p.KVHeads, cut[2])), cos, sin)
	x = m.added("attended", 0, x, norm("attention_norm2", linear("attention.out", d, d, o)))

	u := m.scaled("feed_forward.in", 1, norm("ffn_norm1", x))
	gate := b.Like(graph.OpSiLU, graph.Attrs{}, "feed_forward.silu", linear("feed_forward.w1", p.MLP, d, u))
	u = b.Like(graph.OpMul, graph.Attrs{}, "feed_forward.gated", gate, linear("feed_forward.w3", p.MLP, d, u))
	return m.added("out", 1, x, norm("ffn_norm2", linear("feed_forward.w2", d, p.MLP, u)))
}

// join concatenates text and image into the joint stream.
func (p parts) join() *graph.Graph {
	b := &layers.Builder{}
	img, txt := b.Input(p.img), b.Input(p.txt)
	b.Output(b.Concat("joint", 1, graph.D("S"), inOrder(p.form, txt, img)...))
	return &b.Graph
}

// tail runs the last layer on all tokens and returns the image's tokens to the latent's shape. The model predicts
// image minus noise, and samplers need the negation.
func (p parts) tail() graph.Graph {
	b := &layers.Builder{}
	x, time := b.Input(p.joint), b.Input(p.time)
	features := p.Channels * patch * patch
	scale := b.Linear("adaLN", "final_layer.adaLN_modulation.1", p.Hidden, p.Time, b.Like(graph.OpSiLU, graph.Attrs{}, "time.silu", time))
	x = b.Linear("final_layer", "final_layer.linear", features, p.Hidden, b.Modulated("joint_mod", x, scale, b.Unshifted(p.Hidden, p.zeros)))
	b.Tap("final_layer", graph.TapAsIs, x)
	names, extents, at := []string{"txt", "img"}, layers.Shape(p.text, p.cells), 1
	if p.padded() {
		names, extents, at = []string{"img", "rest"}, layers.Shape(p.cells, graph.Diff(graph.D("S"), p.cells)), 0
	}
	img := b.Split(x, 1, names, extents...)[at]
	out := b.Node(graph.OpUnpatchify, graph.Attrs{Patch: [2]int64{patch, patch}}, "out.compute", graph.Compute, p.x.Shape,
		p.turned(b, "out.patches", p.cells, patch*patch, p.Channels, img))
	b.Output(b.Like(graph.OpScale, graph.Attrs{Factor: -1}, "out", b.Cast("out.f32", graph.F32, out)))
	return b.Graph
}

// Check validates hyper-parameters from an untrusted source.
func (s Sizes) Check() error {
	wide := func(ns ...int64) bool {
		return !slices.ContainsFunc(ns, func(n int64) bool { return n < 1 || n > arch.MaxWidth })
	}
	many := func(ns ...int64) bool {
		return !slices.ContainsFunc(ns, func(n int64) bool { return n < 1 || n > arch.MaxBlocks })
	}
	if !wide(s.Channels, s.Hidden, s.Heads, s.KVHeads, s.MLP, s.Context, s.Time, s.TimeInner) || !many(s.TextRefiners, s.ImageRefiners, s.Layers) || s.Hidden%s.Heads != 0 || s.Heads%s.KVHeads != 0 {
		return errors.New("its widths, heads or numbers of blocks are of no model")
	}
	return nil
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package krea2

import (
	"fmt"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/layers"
	"github.com/distorch/distorch/model/graph"
)

// Model holds the hyper-parameters of a Krea 2 transformer (ComfyUI comfy/ldm/krea2/model.py, diffusers
// transformer_krea2.py). Its blocks process one stream of text, image and references. The text arrives as the
// states of several encoder layers, which separate blocks merge.
//
// Every forward takes x [B,Channels,1,h,w] and timestep [B]. The conditioning is context [B,S_txt,Layers·Text] and
// ref.0 … ref.3 [B,Channels,1,h_k,w_k]. Absent references cost nothing.
type Model struct {
	Channels int64 `json:"channels"` // of the latent
	Hidden   int64 `json:"hidden"`   // D
	Heads    int64 `json:"heads"`    // of queries
	KVHeads  int64 `json:"kv_heads"` // of keys and values, for grouped-query attention
	MLP      int64 `json:"mlp"`      // width of the feed-forward layers, after the gate
	Blocks   int64 `json:"blocks"`   //

	Layers      int64 `json:"text_layers"`   // of the text encoder
	Text        int64 `json:"text"`          // width of each layer
	TextHeads   int64 `json:"text_heads"`    //
	TextKVHeads int64 `json:"text_kv_heads"` //
	TextMLP     int64 `json:"text_mlp"`      //
	LayerBlocks int64 `json:"layer_blocks"`  // over the layers of one token
	TextBlocks  int64 `json:"text_blocks"`   // over the tokens
}

const (
	patch     = 2
	theta     = 1000
	timeScale = 1000
	pixels    = 8 // pixels per latent cell in each direction
	refs      = 4 // maximum number of reference latents
	eps       = 1e-5
	embedding = 256 // width of a noise level's embedding
	tables    = 6   // vectors of a block's modulation
)

// methods returns ComfyUI's names of the reference methods, indexed by the parameter ref_method. All give the same
// positions here. The method clean also sets the references' noise level to 0.
func methods() []string { return []string{"index", "index_timestep_zero", "offset", "uxo"} }

const clean = 1 // index in methods

// refNoise returns the factor, 0 or 1, that scales the noise level for references.
func refNoise() graph.Expr {
	word := graph.D("ref_method")
	return graph.IfGreater(word, graph.Int(clean-1), graph.IfGreater(word, graph.Int(clean), graph.Int(1), graph.Int(0)), graph.Int(1))
}

// Arch returns "krea2".
func (f Model) Arch() string { return name }

// heads describes the heads of one attention layer.
type heads struct{ queries, keys, size int64 }

func (f Model) ofAll() heads  { return heads{f.Heads, f.KVHeads, f.Hidden / f.Heads} }
func (f Model) ofText() heads { return heads{f.TextHeads, f.TextKVHeads, f.Text / f.TextHeads} }

// parts holds the values and constants that the graphs of one model share.
type parts struct {
	Model
	x, timestep, context   graph.Value
	refs                   []graph.Value
	stream, mod, time      graph.Value
	cos, sin, freqs, first graph.Constant
	requests, left         graph.Constant
}

// own counts the tokens at the image's noise level: the text's and the image's.
func own() graph.Expr { return graph.Sum(graph.D("S_txt"), graph.D("S_x")) }

func (f Model) shared() parts {
	b, tokens, size := graph.D("B"), graph.D("S"), f.ofAll().size
	zero := graph.Int(0)
	positions := []graph.Positions{
		{Grid: layers.Shape(graph.D("S_txt")), Axes: []int{-1, -1, -1}},
		{Grid: layers.Shape(graph.D("H2"), graph.D("W2")), Axes: []int{-1, 0, 1}},
	}
	for k := range refs {
		positions = append(positions, graph.Positions{
			Grid: layers.Shape(layers.RefDim(k, "H2"), layers.RefDim(k, "W2")), Axes: []int{-1, 0, 1}, Start: layers.Shape(graph.Int(int64(k)+1), zero, zero),
		})
	}
	side := size / 16 * 6
	rope := func(name string, r graph.Recipe) graph.Constant {
		return graph.Constant{Name: name, Recipe: r, Theta: theta, Axes: []int64{size - 2*side, side, side}, Shape: layers.Shape(tokens, graph.Int(size/2)), Positions: positions}
	}
	latent := func(name string, h, w graph.Expr) graph.Value {
		return layers.ModelInput(name, b, graph.Int(f.Channels), graph.Int(1), h, w)
	}
	one := layers.Shape(graph.Int(1))
	p := parts{
		Model: f, x: latent("x", graph.D("h"), graph.D("w")), timestep: layers.ModelInput("timestep", b), context: layers.ModelInput("context", b, graph.D("S_txt"), graph.Int(f.Layers*f.Text)),
		stream: layers.Inner("stream", b, tokens, graph.Int(f.Hidden)), mod: layers.Inner("mod", layers.Levels(), graph.Int(tables*f.Hidden)), time: layers.Inner("time", b, graph.Int(f.Hidden)),
		cos: rope("rope.cos", graph.RopeCos), sin: rope("rope.sin", graph.RopeSin), freqs: layers.Frequencies(),
		first: graph.Constant{Name: "first", Recipe: graph.Numbers, Shape: one, Positions: []graph.Positions{{Grid: one, Axes: []int{-1}}}},
	}
	p.requests, p.left = layers.LevelConstants(refNoise())
	for k := range refs {
		p.refs = append(p.refs, latent(fmt.Sprintf("ref.%d", k), layers.RefDim(k, "h"), layers.RefDim(k, "w")))
	}
	return p
}

// dims returns the dimensions. H2 and W2 are the rows and columns of tokens. S_x counts the image's tokens, S_ref
// the references' and S_img both.
func dims() []graph.Dim {
	out := []graph.Dim{
		layers.Batch(), layers.TextTokens(),
		{Name: "h", Min: patch, Max: 1024, Request: "height", Unit: pixels},
		{Name: "w", Min: patch, Max: 1024, Request: "width", Unit: pixels},
		{Name: "ref_method", Max: int64(len(methods()) - 1), Request: "ref_method", Unit: 1, Choice: true},
	}
	var tokens []graph.Expr
	for k := range refs {
		tokens = append(tokens, layers.RefTokens(k))
	}
	return append(append(out, layers.RefSizes(refs, patch, pixels)...),
		layers.Derived("H2", graph.CeilDiv(graph.D("h"), graph.Int(patch))),
		layers.Derived("W2", graph.CeilDiv(graph.D("w"), graph.Int(patch))),
		layers.Derived("S_x", graph.Product(graph.D("H2"), graph.D("W2"))),
		layers.Derived("S_ref", graph.Sum(tokens...)),
		layers.AnyRefs(),
		layers.Derived("S_img", graph.Sum(graph.D("S_x"), graph.D("S_ref"))),
		layers.Derived("S", graph.Sum(graph.D("S_txt"), graph.D("S_img"))),
	)
}

// Build returns the model's computation graph.
func (f Model) Build(arch.Options) *graph.Model {
	p := f.shared()
	return layers.Finish(&graph.Model{
		Arch:      name,
		Dims:      dims(),
		Inputs:    append([]graph.Value{p.x, p.timestep, p.context}, p.refs...),
		Output:    graph.Value{Name: "out", Shape: p.x.Shape, Kind: graph.F32},
		Constants: []graph.Constant{p.cos, p.sin, p.freqs, p.first, p.requests, p.left},
		Travel:    []graph.Value{p.mod, p.time},
		Head:      p.head(),
		Runs:      []graph.Run{{Name: "blocks", Count: f.Blocks, Block: p.block(), State: []graph.Value{p.stream}}},
		Tail:      p.tail(),
	})
}

// head computes the stream, the blocks' shared modulation for each noise level, and each request's embedded noise
// level for the last layer.
func (p parts) head() graph.Graph {
	b := &layers.Builder{}
	x, timestep, context := b.Input(p.x), b.Input(p.timestep), b.Input(p.context)
	tokens := []layers.Val{b.ImagePatches(p.x.Name, patch, graph.D("S_x"), x)}
	for k, r := range p.refs {
		tokens = append(tokens, b.ImagePatches(r.Name, patch, layers.RefTokens(k), b.Input(r)))
	}
	img := b.Linear("img", "first", p.Hidden, p.Channels*patch*patch, b.Concat("tokens", 1, graph.D("S_img"), tokens...))
	b.Tap("first", graph.TapAsIs, img)
	stream := b.Concat("stream", 1, graph.D("S"), p.text(b, context), img)

	levels := b.ExpandLevels(timestep, b.Constant(p.requests), b.Constant(p.left))
	time := b.Linear("time.wide", "tmlp.0", p.Hidden, embedding, b.Sinusoid("time_embedding", timeScale, levels, b.Constant(p.freqs)))
	time = b.Linear("time.all", "tmlp.2", p.Hidden, p.Hidden, b.Like(graph.OpGELUTanh, graph.Attrs{}, "time.gelu", time))
	mod := b.Linear("mod", "tproj.1", tables*p.Hidden, p.Hidden, b.Like(graph.OpGELUTanh, graph.Attrs{}, "mod.gelu", time))
	times, mods := p.levels(b, "time", time), p.levels(b, "mod", mod)
	for i, name := range []string{"", ".zero"} {
		b.Tap("tmlp"+name, graph.TapAsIs, times[i])
		b.Tap("tproj"+name, graph.TapAsIs, mods[i])
	}
	b.Output(stream, mod, b.Reshape("time", p.time.Shape, times[0]))
	return b.Graph
}

// levels splits x, which has one row per noise level, into the requests' rows and the references' rows.
func (p parts) levels(b *layers.Builder, name string, x layers.Val) []layers.Val {
	return b.Split(x, 0, []string{name + ".x", name + ".ref"}, graph.D("B"), layers.RefLevels())
}

// text merges the encoder layers of each token, then runs self-attention over the tokens.
func (p parts) text(b *layers.Builder, context layers.Val) layers.Val {
	batch, n, width := graph.D("B"), graph.D("S_txt"), graph.Int(p.Text)
	each := graph.Product(batch, n)
	x := b.Reshape("context.layers", layers.Shape(each, graph.Int(p.Layers), width), b.Cast("context.cast", graph.Compute, context))
	x = p.textBlocks(b, "layerwise", p.LayerBlocks, x)
	x = b.Node(graph.OpTranspose, graph.Attrs{Perm: []int{0, 2, 1}}, "context.turned", graph.Compute, layers.Shape(each, width, graph.Int(p.Layers)), x)
	b.Unbiased = true
	x = b.Linear("context.merged", "txtfusion.projector", 1, p.Layers, x)
	b.Unbiased = false
	x = p.textBlocks(b, "refiner", p.TextBlocks, b.Reshape("context.tokens", layers.Shape(batch, n, width), x))
	x = b.Linear("txt.wide", "txtmlp.1", p.Hidden, p.Text, norm(b, "txt.norm", "txtmlp.0", p.Text, x))
	x = b.Linear("txt", "txtmlp.3", p.Hidden, p.Hidden, b.Like(graph.OpGELUTanh, graph.Attrs{}, "txt.gelu", x))
	b.Tap("txtmlp", graph.TapAsIs, x)
	return x
}

// textBlocks builds n blocks without positions or modulation.
func (p parts) textBlocks(b *layers.Builder, kind string, n int64, x layers.Val) layers.Val {
	b.Unbiased = true
	defer func() { b.Unbiased, b.Prefix = false, "" }()
	for i := range n {
		name := fmt.Sprintf("%s.%d", kind, i)
		weights := fmt.Sprintf("txtfusion.%s_blocks.%d.", kind, i)
		b.Prefix = name + "."
		y := attention(b, weights+"attn.", p.ofText(), norm(b, "prenorm", weights+"prenorm", p.Text, x))
		x = b.Like(graph.OpAdd, graph.Attrs{}, "attended", x, y)
		y = feedForward(b, weights+"mlp.", p.TextMLP, p.Text, norm(b, "postnorm", weights+"postnorm", p.Text, x))
		x = b.Like(graph.OpAdd, graph.Attrs{}, "out", x, y)
		b.Tap(name, graph.TapAsIs, x)
	}
	return x
}

// norm builds an RMS norm over the last n elements. Files store its weight minus 1.
func norm(b *layers.Builder, name, weight string, n int64, x layers.Val) layers.Val {
	out := b.RMSNorm(name, weight+".scale", eps, n, x)
	b.Graph.Nodes[len(b.Graph.Nodes)-1].Attrs.Plus1 = true
	return out
}

// attention builds self-attention over x [B,S,D] with an elementwise output gate. rotation holds the optional
// rotary tables cos and sin.
func attention(b *layers.Builder, weights string, h heads, x layers.Val, rotation ...layers.Val) layers.Val {
	s, d := b.Graph.Values[x].Shape, h.queries*h.size
	project := func(name string, n int64) layers.Val {
		flat := b.Linear(name+"_flat", weights+"w"+name, n*h.size, d, x)
		return b.Reshape(name+"_raw", layers.Shape(s[0], s[1], graph.Int(n), graph.Int(h.size)), flat)
	}
	q := norm(b, "q", weights+"qknorm.qnorm", h.size, project("q", h.queries))
	k := norm(b, "k_normed", weights+"qknorm.knorm", h.size, project("k", h.keys))
	k, v := b.Repeated("k", h.queries, k), b.Repeated("v", h.queries, project("v", h.keys))
	var o layers.Val
	if len(rotation) > 0 {
		o = b.Attend(q, k, v, rotation[0], rotation[1])
	} else {
		o = b.Attention(q, k, v)
	}
	gate := b.Like(graph.OpSigmoid, graph.Attrs{}, "attn.gate", b.Linear("attn.gate_raw", weights+"gate", d, d, x))
	return b.Linear("attn.out", weights+"wo", d, d, b.Like(graph.OpMul, graph.Attrs{}, "attn.gated", o, gate))
}

func feedForward(b *layers.Builder, weights string, mlp, d int64, x layers.Val) layers.Val {
	gate := b.Like(graph.OpSiLU, graph.Attrs{}, "mlp.silu", b.Linear("mlp.gate", weights+"gate", mlp, d, x))
	return b.Linear("mlp.down", weights+"down", d, mlp, b.Like(graph.OpMul, graph.Attrs{}, "mlp.gated", gate, b.Linear("mlp.up", weights+"up", mlp, d, x)))
}

// Chunks of a block's modulation, for each of its two halves.
const (
	scale = iota
	shift
	gate
	half
)

func (p parts) block() graph.Graph {
	b := &layers.Builder{Unbiased: true}
	x, mod := b.Input(p.stream), b.Input(p.mod)
	cos, sin := b.Constant(p.cos), b.Constant(p.sin)
	const weights = "blocks.{i}."
	table := b.Table("table", weights+"mod.lin", b.Constant(p.first), 1, tables, p.Hidden)
	mod = b.Like(graph.OpAdd, graph.Attrs{}, "mod.block", mod, b.Reshape("table.row", layers.Shape(graph.Int(1), graph.Int(tables*p.Hidden)), table))
	var mods [][]layers.Val // for the image's noise level, then for the references'
	for i, m := range p.levels(b, "mod", mod) {
		mods = append(mods, b.Chunks(fmt.Sprintf("mod%d", i), p.Hidden, m, "scale1", "shift1", "gate1", "scale2", "shift2", "gate2"))
	}
	y := attention(b, weights+"attn.", p.ofAll(), p.modulated(b, "prenorm", x, mods, 0), cos, sin)
	x = p.gated(b, "attended", x, y, mods, gate)
	y = feedForward(b, weights+"mlp.", p.MLP, p.Hidden, p.modulated(b, "postnorm", x, mods, half))
	x = p.gated(b, "out", x, y, mods, half+gate)
	b.Tap("block.{i}", graph.TapAsIs, x)
	b.Output(x)
	return b.Graph
}

// modulated computes norm(x)·(1+scale)+shift. first is the index of the scale chunk.
func (p parts) modulated(b *layers.Builder, name string, x layers.Val, mods [][]layers.Val, first int) layers.Val {
	parts := b.SplitRefs(name+".of", own(), norm(b, name, "blocks.{i}."+name, p.Hidden, x))
	for i, m := range mods {
		parts[i] = b.Like(graph.OpModulate, graph.Attrs{}, fmt.Sprintf("%s.%d", name, i), parts[i], m[first+scale], m[first+shift])
	}
	return b.JoinRefs(name+".modulated", graph.D("S"), parts)
}

// gated computes x + gate·y. chunk is the index of the gate.
func (p parts) gated(b *layers.Builder, name string, x, y layers.Val, mods [][]layers.Val, chunk int) layers.Val {
	xs, ys := b.SplitRefs(name+".to", own(), x), b.SplitRefs(name+".of", own(), y)
	for i, m := range mods {
		xs[i] = b.Like(graph.OpGatedAdd, graph.Attrs{}, fmt.Sprintf("%s.%d", name, i), xs[i], m[chunk], ys[i])
	}
	return b.JoinRefs(name, graph.D("S"), xs)
}

// tail projects the image's tokens back to the latent.
func (p parts) tail() graph.Graph {
	b := &layers.Builder{}
	stream, time := b.Input(p.stream), b.Input(p.time)
	img := b.Split(stream, 1, []string{"txt", "img", "refs"}, graph.D("S_txt"), graph.D("S_x"), graph.D("S_ref"))[1]
	d := graph.Int(p.Hidden)
	table := b.Reshape("table.row", layers.Shape(graph.Int(1), graph.Int(2*p.Hidden)), b.Table("table", "last.modulation.lin", b.Constant(p.first), 1, 2, p.Hidden))
	of := b.Split(table, 1, []string{"table.scale", "table.shift"}, d, d)
	mod := make([]layers.Val, len(of))
	for i, name := range []string{"scale", "shift"} {
		mod[i] = b.Like(graph.OpAdd, graph.Attrs{}, name, time, of[i])
	}
	img = b.Like(graph.OpModulate, graph.Attrs{}, "img.modulated", norm(b, "img.norm", "last.norm", p.Hidden, img), mod[scale], mod[shift])
	tokens := b.Linear("out.tokens", "last.linear", p.Channels*patch*patch, p.Hidden, img)
	s := p.x.Shape
	out := b.Node(graph.OpUnpatchify, graph.Attrs{Patch: [2]int64{patch, patch}}, "out.frame", graph.Compute, layers.Shape(s[0], s[1], s[3], s[4]), tokens)
	b.Output(b.Cast("out", graph.F32, b.Reshape("out.compute", s, out)))
	return b.Graph
}

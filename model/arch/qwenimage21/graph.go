// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package qwenimage21

import (
	"fmt"
	"math"
	"slices"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/layers"
	"github.com/distorch/distorch/model/graph"
)

// Model holds the hyper-parameters of a Qwen-Image 2.1 transformer (ComfyUI
// comfy/ldm/qwen_image21/model.py, diffusers transformer_qwenimage21.py). Its blocks work on one
// sequence: the text with reference images inserted into it, followed by the generated image. No
// linear layer has a bias, and all blocks share one modulation.
//
// The prefix, which is everything before the generated image, is modulated as at noise level 0 and
// does not attend to the image. It is a separate state value, so that it is invariant over the
// steps of a run. The prefix and the image share only the weights of linear layers (see
// graph.Graph).
//
// Every forward has the inputs x [B,Channels,h,w] and timestep [B]. The conditioning is context
// [B,S_txt,Context], without padding, and ref.0 … ref.9 [B,Channels,h_k,w_k]. Absent references
// cost nothing. The request parameter ref<k>_text_behind is the number of text rows after reference
// k. It is limited to the number after the previous reference.
type Model struct {
	Channels int64   `json:"channels"` // of the latent
	Hidden   int64   `json:"hidden"`   // D
	Heads    int64   `json:"heads"`    //
	MLP      int64   `json:"mlp"`      // width of the feed-forward layers, after the gate
	Context  int64   `json:"context"`  // width of the text features
	Blocks   int64   `json:"blocks"`   //
	Axes     []int64 `json:"axes_dim"` // RoPE dimensions for sequence position, row and column; they add up to the head size
}

const (
	theta     = 10000
	timeScale = 1000
	pixels    = 16 // per side of a latent cell
	refs      = 10 // the maximum number of reference latents in a request
	eps       = 1e-6
	embedding = 256 // width of the timestep embedding
	maxText   = 8192
)

// Arch returns "qwen_image21".
func (f Model) Arch() string { return name }

func (f Model) headSize() int64 { return f.Hidden / f.Heads }

// section is a part of the sequence: rows of text, or the latent cells of one image.
type section struct {
	name string
	rows graph.Expr
	h, w graph.Expr // only for an image
	ref  int        // index of the reference; -1 for text and for the generated image
}

func (s section) text() bool { return s.h.Kind == graph.ExprInvalid }

func refSide(k int, side string) graph.Expr { return graph.D(fmt.Sprintf("ref%d_%s", k, side)) }

func refCells(k int) graph.Expr { return graph.Product(refSide(k, "h"), refSide(k, "w")) }

// textAfter returns the number of text rows after reference k. For k < 0, it returns all text rows.
func textAfter(k int) graph.Expr {
	if k < 0 {
		return graph.D("S_txt")
	}
	return graph.D(fmt.Sprintf("behind%d", k))
}

// sections returns all parts of the sequence in order.
func sections() (out []section) {
	for k := range refs {
		out = append(out,
			section{name: fmt.Sprintf("txt%d", k), rows: graph.Diff(textAfter(k-1), textAfter(k)), ref: -1},
			section{name: fmt.Sprintf("ref%d", k), rows: refCells(k), h: refSide(k, "h"), w: refSide(k, "w"), ref: k},
		)
	}
	return append(out,
		section{name: fmt.Sprintf("txt%d", refs), rows: textAfter(refs - 1), ref: -1},
		section{name: "x", rows: graph.D("S_x"), h: graph.D("h"), w: graph.D("w"), ref: -1},
	)
}

// before returns the sum of of(i) over all references i < k.
func before(k int, of func(int) graph.Expr) graph.Expr {
	sum := layers.Shape(graph.Int(0))
	for i := range k {
		sum = append(sum, of(i))
	}
	return graph.Sum(sum...)
}

// positions returns the RoPE positions of each section. Each text row advances all axes by one. An
// image has a single position on the first axis, and its rows and columns are centred on 0. They
// are shifted by half a cell if their count differs in parity from the generated image's. After an
// image, the position advances by the image's longer side.
func positions() (out []graph.Positions) {
	zero, two := graph.Int(0), graph.Int(2)
	longer := func(k int) graph.Expr { return graph.Max(refSide(k, "h"), refSide(k, "w")) }
	centre := func(side, own graph.Expr) graph.Expr {
		return graph.Sum(side, graph.Product(two, graph.CeilDiv(own, two)))
	}
	k := 0 // references so far
	for _, s := range sections() {
		steps := graph.Sum(graph.D("S_txt"), before(k, longer))
		if s.text() { // this section and later ones have textAfter(k-1) text rows
			left := textAfter(k - 1)
			out = append(out, graph.Positions{Grid: layers.Shape(s.rows), Axes: []int{0, 0, 0}, Start: layers.Shape(steps, steps, steps), Minus: layers.Shape(left, left, left)})
			continue
		}
		left := zero
		if s.ref >= 0 {
			left = textAfter(s.ref)
			k++
		}
		h, w := graph.D("h"), graph.D("w")
		out = append(out, graph.Positions{ // in units of half a position
			Grid: layers.Shape(s.h, s.w), Axes: []int{-1, 0, 1}, Step: 2, Per: 2,
			Start: layers.Shape(graph.Product(two, steps), h, w), Minus: layers.Shape(graph.Product(two, left), centre(s.h, h), centre(s.w, w)),
		})
	}
	return out
}

// textIndices returns the index of each text row in the sequence.
func textIndices() (out []graph.Positions) {
	for k := range refs + 1 {
		rows := textAfter(k - 1)
		if k < refs {
			rows = graph.Diff(rows, textAfter(k))
		}
		out = append(out, graph.Positions{
			Grid: layers.Shape(rows), Axes: []int{0}, Start: layers.Shape(graph.Sum(graph.D("S_txt"), before(k, refCells))), Minus: layers.Shape(textAfter(k - 1)),
		})
	}
	return out
}

// parts holds the values and constants that the head, block and tail graphs share.
type parts struct {
	Model
	x, timestep, context graph.Value
	refs                 []graph.Value
	// The prefix of the sequence, and the generated image.
	before, img graph.Value
	// mod and modBefore are the scales and gates of a block's attention and feed-forward layers,
	// for the image and for the prefix. temb is the timestep embedding, which the tail uses.
	mod, modBefore, temb graph.Value

	rope              [2][]graph.Constant // cosines and sines, for the prefix and for the image
	mask              graph.Constant
	freqs, zeros      graph.Constant
	cleanLevel, first graph.Constant // noise level 0; row index 0 for each batch item
}

// extents returns the row counts of the prefix and of the generated image.
func extents() []graph.Expr { return layers.Shape(graph.D("S_before"), graph.D("S_x")) }

func (f Model) shared() parts {
	b, d := graph.D("B"), graph.Int(f.Hidden)
	at := positions()
	rope := func(name string, rows graph.Expr, at []graph.Positions) []graph.Constant {
		cos := graph.Constant{Name: name + ".cos", Recipe: graph.RopeCos, Theta: theta, Axes: f.Axes, Shape: layers.Shape(rows, graph.Int(f.headSize()/2)), Positions: at}
		sin := cos
		sin.Name, sin.Recipe = name+".sin", graph.RopeSin
		return []graph.Constant{cos, sin}
	}
	p := parts{
		Model: f, x: layers.ModelInput("x", b, graph.Int(f.Channels), graph.D("h"), graph.D("w")), timestep: layers.ModelInput("timestep", b),
		context: layers.ModelInput("context", b, graph.D("S_txt"), graph.Int(f.Context)),
		before:  layers.Inner("before", b, graph.D("S_before"), d), img: layers.Inner("img", b, graph.D("S_x"), d),
		mod: layers.Inner("mod", b, graph.Int(4*f.Hidden)), modBefore: layers.Inner("mod_before", b, graph.Int(4*f.Hidden)), temb: layers.Inner("temb", b, d),
		rope:  [2][]graph.Constant{rope("rope.before", graph.D("S_before"), at[:len(at)-1]), rope("rope.img", graph.D("S_x"), at[len(at)-1:])},
		mask:  graph.Constant{Name: "text.mask", Recipe: graph.Causal, Shape: layers.Shape(b, graph.D("S_txt"), graph.D("S_before")), Positions: textIndices()},
		freqs: layers.Frequencies(), zeros: layers.Filled("zeros", 0, b, d), cleanLevel: layers.Filled("clean", 0, graph.Int(1)), first: layers.Filled("first", 0, b),
	}
	for k := range refs {
		p.refs = append(p.refs, layers.ModelInput(fmt.Sprintf("ref.%d", k), b, graph.Int(f.Channels), refSide(k, "h"), refSide(k, "w")))
	}
	return p
}

// dims returns the model's dimensions. S_x counts the cells of the generated image, S_before the
// rows of the prefix, and S both.
func dims() []graph.Dim {
	out := []graph.Dim{
		layers.Batch(),
		{Name: "S_txt", Min: 1, Max: maxText, Request: "text_tokens", Unit: 1},
		{Name: "h", Min: 1, Max: 512, Request: "height", Unit: pixels},
		{Name: "w", Min: 1, Max: 512, Request: "width", Unit: pixels},
	}
	for k := range refs {
		side := func(name, word string) graph.Dim {
			return graph.Dim{Name: fmt.Sprintf("ref%d_%s", k, name), Max: 256, Request: fmt.Sprintf("ref%d_%s", k, word), Unit: pixels}
		}
		word := arch.TextAfterParam(k)
		limit, asked := textAfter(k-1), graph.D(word)
		out = append(out, side("h", "height"), side("w", "width"),
			graph.Dim{Name: word, Max: maxText, Request: word, Unit: 1, Choice: true},
			layers.Derived(textAfter(k).Name, graph.IfGreater(asked, limit, limit, asked)))
	}
	return append(out,
		layers.Derived("S_x", graph.Product(graph.D("h"), graph.D("w"))),
		layers.Derived("S_before", graph.Sum(graph.D("S_txt"), before(refs, refCells))),
		layers.Derived("S", graph.Sum(graph.D("S_before"), graph.D("S_x"))),
	)
}

// Build returns the model's graph.
func (f Model) Build(arch.Options) *graph.Model {
	p := f.shared()
	return layers.Finish(&graph.Model{
		Arch:      name,
		Dims:      dims(),
		Inputs:    append([]graph.Value{p.x, p.timestep, p.context}, p.refs...),
		Output:    graph.Value{Name: "out", Shape: p.x.Shape, Kind: graph.F32},
		Constants: slices.Concat(p.rope[0], p.rope[1], []graph.Constant{p.mask, p.freqs, p.zeros, p.cleanLevel, p.first}),
		Travel:    []graph.Value{p.mod, p.modBefore, p.temb},
		Head:      p.head(),
		Runs:      []graph.Run{{Name: "transformer_blocks", Count: f.Blocks, Block: p.block(), State: []graph.Value{p.before, p.img}}},
		Tail:      p.tail(),
	})
}

func begin() *layers.Builder { return &layers.Builder{Unbiased: true} }

// head returns the graph that builds the sequence and computes the blocks' modulation from the noise level.
func (p parts) head() graph.Graph {
	b := begin()
	x, timestep, context := b.Input(p.x), b.Input(p.timestep), b.Input(p.context)
	images := p.embedImages(b, x)
	text := b.Split(p.text(b, context), 1, textNames(""), textRows()...)
	var before []layers.Val
	for k := range refs {
		before = append(before, text[k], images[k])
	}
	before = append(before, text[refs])
	b.Output(append([]layers.Val{b.Concat("before", 1, graph.D("S_before"), before...), b.Reshape("img", p.img.Shape, images[refs])}, p.modulation(b, timestep)...)...)
	return b.Graph
}

func textNames(ending string) (out []string) {
	for _, s := range sections() {
		if s.text() {
			out = append(out, s.name+ending)
		}
	}
	return out
}

func textRows() (out []graph.Expr) {
	for _, s := range sections() {
		if s.text() {
			out = append(out, s.rows)
		}
	}
	return out
}

// embedImages projects the latent cells of each reference, and then of x, to rows of the sequence.
func (p parts) embedImages(b *layers.Builder, x layers.Val) []layers.Val {
	var cells []layers.Val
	var names []string
	var rows []graph.Expr
	add := func(v graph.Value, x layers.Val, n graph.Expr) {
		cells = append(cells, b.Node(graph.OpPatchify, graph.Attrs{Patch: [2]int64{1, 1}}, v.Name+".cells", graph.Compute,
			layers.Shape(graph.D("B"), n, graph.Int(p.Channels)), b.Cast(v.Name+".cast", graph.Compute, x)))
		names, rows = append(names, v.Name+".rows"), append(rows, n)
	}
	for k, r := range p.refs {
		add(r, b.Input(r), refCells(k))
	}
	add(p.x, x, graph.D("S_x"))
	all := b.Linear("img_in", "img_in", p.Hidden, p.Channels, b.Concat("cells", 1, graph.Sum(rows...), cells...))
	out := b.Split(all, 1, names, rows...)
	for k, v := range out {
		b.Tap(fmt.Sprintf("img_in.%d", k), graph.TapAsIs, v)
	}
	for k := range refs { // upstream numbers only the references that are present, so x can have any of these indices
		b.Tap(fmt.Sprintf("img_in.%d", k), graph.TapAsIs, out[refs])
	}
	return out
}

// text projects the text encoder's features to the hidden size.
func (p parts) text(b *layers.Builder, context layers.Val) layers.Val {
	x := b.RMSNorm("txt_norm", "txt_in.text_norm.weight", eps, p.Context, b.Cast("context.cast", graph.Compute, context))
	b.Graph.Nodes[len(b.Graph.Nodes)-1].Attrs.Plus1 = true
	x = b.Linear("txt_in.in_layer", "txt_in.in_layer", p.Hidden, p.Context, x)
	x = b.Linear("txt_in", "txt_in.out_layer", p.Hidden, p.Hidden, b.Like(graph.OpGELUTanh, graph.Attrs{}, "txt_in.gelu", x))
	b.Tap("txt_in", graph.TapAsIs, x)
	return x
}

// modulation returns the values that are passed to every stage: mod, modBefore and temb. It embeds
// the batch's noise levels, followed by level 0 for the prefix. Each level is rounded to the
// compute dtype twice: after multiplying by 1000, and after dividing again.
func (p parts) modulation(b *layers.Builder, timestep layers.Val) []layers.Val {
	batch, d := graph.D("B"), p.Hidden
	levels, one := graph.Sum(batch, graph.Int(1)), graph.Int(1)
	level := b.Cast("level.thousands", graph.Compute, b.Like(graph.OpScale, graph.Attrs{Factor: timeScale}, "level.exact", timestep))
	level = b.Cast("level", graph.F32, b.Like(graph.OpScale, graph.Attrs{Factor: 1. / timeScale}, "level.rounded", level))
	all := b.Concat("levels", 0, levels, level, b.Cast("level.clean", graph.F32, b.Constant(p.cleanLevel)))
	const weights = "time_text_embed.timestep_embedder."
	temb := b.Linear("temb.0", weights+"linear_1", d, embedding, b.Sinusoid("embedding", timeScale, all, b.Constant(p.freqs)))
	temb = b.Linear("temb.all", weights+"linear_2", d, d, b.Like(graph.OpSiLU, graph.Attrs{}, "temb.0.silu", temb))
	b.Tap("temb", graph.TapAsIs, temb)
	mod := b.Linear("modulation", "modulation.1", 4*d, d, b.Like(graph.OpSiLU, graph.Attrs{}, "temb.silu", temb))
	b.Tap("modulation", graph.TapAsIs, mod)
	m := slices.Clone(b.Chunks("modulation", d, mod, "scale1", "gate1", "scale2", "gate2"))
	for _, i := range []int{1, 3} {
		m[i] = b.Like(graph.OpTanh, graph.Attrs{}, fmt.Sprintf("gate%d", i/2+1), m[i])
	}
	mod = b.Concat("mod.all", 1, graph.Int(4*d), m...)
	apart := b.Split(mod, 0, []string{"mod", "mod.clean"}, batch, one)
	return []layers.Val{
		apart[0], b.Node(graph.OpTake, graph.Attrs{}, "mod_before", graph.Compute, p.modBefore.Shape, b.Constant(p.first), apart[1]),
		b.Split(temb, 0, []string{"temb", "temb.clean"}, batch, one)[0],
	}
}

// both holds one value for the prefix and one for the generated image.
type both [2]layers.Val

// halves builds a block's operations for the prefix and for the generated image.
type halves struct {
	*layers.Builder
	mods  [2][]layers.Val // scale1, gate1, scale2, gate2
	zeros layers.Val
}

var halfNames = [2]string{".before", ".img"}

// each calls f for the prefix (i = 0) and for the image (i = 1).
func (m halves) each(name string, f func(i int, name string) layers.Val) (out both) {
	for i := range out {
		out[i] = f(i, name+halfNames[i])
	}
	return out
}

// join concatenates the prefix and the image, for an operation that has a weight. apart splits them again.
func (m halves) join(name string, x both) layers.Val {
	return m.Concat(name, 1, graph.D("S"), x[:]...)
}

func (m halves) apart(name string, x layers.Val) both {
	return both(m.Split(x, 1, []string{name + halfNames[0], name + halfNames[1]}, extents()...))
}

func (m halves) linear(name, prefix string, n, k int64, x both) both {
	return m.apart(name, m.Linear(name, prefix, n, k, m.join(name+".in", x)))
}

// scaled returns LayerNorm(x)·(1+scale), where scale is the given chunk of the modulation.
func (m halves) scaled(name string, x both, chunk int) both {
	return m.each(name, func(i int, name string) layers.Val {
		return m.Like(graph.OpModulate, graph.Attrs{}, name, m.Like(graph.OpLayerNorm, graph.Attrs{Eps: eps}, name+".norm", x[i]), m.mods[i][chunk], m.zeros)
	})
}

// added returns x + gate·y, where gate is the given chunk of the modulation.
func (m halves) added(name string, x, y both, chunk int) both {
	return m.each(name, func(i int, name string) layers.Val {
		return m.Like(graph.OpGatedAdd, graph.Attrs{Fused: true}, name, x[i], m.mods[i][chunk], y[i])
	})
}

func (p parts) block() graph.Graph {
	const weights = "transformer_blocks.{i}."
	b := begin()
	x, mod, modBefore := both{b.Input(p.before), b.Input(p.img)}, b.Input(p.mod), b.Input(p.modBefore)
	chunks := func(name string, m layers.Val) []layers.Val {
		return b.Chunks(name, p.Hidden, m, "scale1", "gate1", "scale2", "gate2")
	}
	m := halves{b, [2][]layers.Val{chunks("mod_before", modBefore), chunks("mod", mod)}, b.Unshifted(p.Hidden, p.zeros)}
	o := p.attention(m, weights+"attn.", m.scaled("attn.in", x, 0))
	x = m.added("attended", x, m.linear("attn.out", weights+"attn.to_out.0", p.Hidden, p.Hidden, o), 1)

	u := m.linear("mlp.gate_up", weights+"img_mlp.gate_up", 2*p.MLP, p.Hidden, m.scaled("mlp.in", x, 2))
	u = m.each("mlp", func(i int, name string) layers.Val {
		half := b.Split(u[i], 2, []string{name + ".gate", name + ".up"}, graph.Int(p.MLP), graph.Int(p.MLP))
		return b.Like(graph.OpMul, graph.Attrs{}, name+".gated", b.Like(graph.OpSiLU, graph.Attrs{}, name+".silu", half[0]), half[1])
	})
	x = m.added("out", x, m.linear("mlp.out", weights+"img_mlp.out", p.Hidden, p.MLP, u), 3)
	b.Tap("block.{i}", graph.TapAsIs, m.join("out", x))
	b.Output(x[:]...)
	return b.Graph
}

// attention builds block-causal attention. A text row attends to all rows up to itself. A reference
// attends to all rows up to its own end. The generated image attends to all rows.
func (p parts) attention(m halves, weights string, x both) both {
	b, batch, heads, size := m.Builder, graph.D("B"), graph.Int(p.Heads), p.headSize()
	in := m.join("attn.in", x)
	project := func(name string) layers.Val {
		return b.Reshape(name+".heads", layers.Shape(batch, graph.D("S"), heads, graph.Int(size)), b.Linear(name, weights+"to_"+name, p.Hidden, p.Hidden, in))
	}
	var tables [2][]layers.Val
	for i, t := range p.rope {
		tables[i] = []layers.Val{b.Constant(t[0]), b.Constant(t[1])}
	}
	turned := func(name string) both {
		flat := m.apart(name+".normed", b.RMSNorm(name+".normed", weights+"norm_"+name+".weight", eps, size, project(name)))
		return m.each(name+".rotated", func(i int, name string) layers.Val {
			return b.Like(graph.OpRoPE, graph.Attrs{}, name, flat[i], tables[i][0], tables[i][1])
		})
	}
	q, k, v := turned("q"), turned("k"), m.apart("v", project("v"))
	attend := func(name string, in ...layers.Val) layers.Val {
		return b.Like(graph.OpAttention, graph.Attrs{Scale: 1 / math.Sqrt(float64(size))}, name+".attended", in...)
	}
	all := sections()
	all = all[:len(all)-1] // drop the generated image
	names, rows := make([]string, len(all)), make([]graph.Expr, len(all))
	for i, s := range all {
		names[i], rows[i] = s.name+".q", s.rows
	}
	out := slices.Clone(b.Split(q[0], 1, names, rows...))
	var text []layers.Val
	for i, s := range all {
		if s.text() {
			text = append(text, out[i])
			continue
		}
		end := graph.Sum(graph.D("S_txt"), before(s.ref+1, refCells))
		seen := layers.Shape(graph.Diff(end, textAfter(s.ref)), graph.Sum(graph.Diff(graph.D("S_before"), end), textAfter(s.ref)))
		upTo := func(x layers.Val, of string) layers.Val {
			return b.Split(x, 1, []string{s.name + of, s.name + of + ".rest"}, seen...)[0]
		}
		out[i] = attend(s.name, out[i], upTo(k[0], ".k"), upTo(v[0], ".v"))
	}
	o := attend("txt", b.Concat("txt.q", 1, graph.D("S_txt"), text...), k[0], v[0], b.Cast("text.mask.cast", graph.Compute, b.Constant(p.mask)))
	text = b.Split(o, 1, textNames(".attended"), textRows()...)
	for i, s := range all {
		if s.text() {
			out[i], text = text[0], text[1:]
		}
	}
	joined := both{
		b.Concat("attn.before", 1, graph.D("S_before"), out...),
		attend("img", q[1], m.join("k.all", k), m.join("v.all", v)),
	}
	return m.each("attn", func(i int, name string) layers.Val {
		return b.Reshape(name+".flat", layers.Shape(batch, extents()[i], graph.Int(p.Hidden)), joined[i])
	})
}

// tail returns the graph that projects the generated image's rows back to a latent.
func (p parts) tail() graph.Graph {
	b := begin()
	x, temb := b.Input(p.img), b.Input(p.temb)
	scale := b.Linear("norm_out.scale", "norm_out.linear", p.Hidden, p.Hidden, b.Like(graph.OpSiLU, graph.Attrs{}, "temb.silu", temb))
	x = b.Modulated("norm_out", x, scale, b.Unshifted(p.Hidden, p.zeros))
	b.Tap("norm_out", graph.TapAsIs, x)
	x = b.Linear("proj_out", "proj_out", p.Channels, p.Hidden, x)
	b.Output(b.Cast("out", graph.F32, b.Node(graph.OpUnpatchify, graph.Attrs{Patch: [2]int64{1, 1}}, "out.compute", graph.Compute, p.x.Shape, x)))
	return b.Graph
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package flux3

import (
	"fmt"
	"slices"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/layers"
	"github.com/distorch/distorch/model/graph"
)

// Model holds the hyper-parameters of a FLUX.3 image transformer (ComfyUI comfy/ldm/flux3/model.py, diffusers
// transformer_flux3.py). Image, references and text first pass through separate blocks, then through joint blocks.
// All blocks have the same structure: no biases, and attention in parallel with the feed-forward layer.
//
// Every forward takes x [B,Channels,h,w] and timestep [B]. A distilled model also takes target [1], the noise
// level that the step goes to. The conditioning is context [B,S_txt,Context] and ref.0 … ref.9
// [B,Channels,h_k,w_k]. Absent references cost nothing.
type Model struct {
	Channels  int64   `json:"channels"`     // of the latent
	Hidden    int64   `json:"hidden"`       // D
	Heads     int64   `json:"heads"`        //
	MLP       int64   `json:"mlp"`          // width of the feed-forward layers, after the gate
	Context   int64   `json:"context"`      // width of the text features
	Separate  int64   `json:"own_blocks"`   // separate blocks for each of image, references and text
	Joint     int64   `json:"joint_blocks"` // blocks over all tokens
	Axes      []int64 `json:"axes_dim"`     // RoPE dimensions of time, row, column, index; they add up to the head size
	Distilled bool    `json:"distilled"`
}

const (
	theta     = 10000
	timeScale = 1000
	pixels    = 16 // pixels per latent cell in each direction
	refs      = 10 // maximum number of reference latents
)

// Arch returns "flux3".
func (f Model) Arch() string { return name }

func (f Model) headSize() int64 { return f.Hidden / f.Heads }

// kind describes the tokens of the image, the references or the text.
type kind struct {
	name   string
	blocks string // name prefix of its separate blocks
	tokens graph.Expr
	state  graph.Value
	early  graph.Value // modulation in its separate blocks
	joint  graph.Value // modulation in the joint blocks
}

// parts holds the values and constants that the graphs of one model share.
type parts struct {
	Model
	x, timestep, target, context graph.Value
	refs                         []graph.Value
	kinds                        []kind // in the order of the joint stream
	stream, time                 graph.Value
	cos, sin, freqs, zero, rows  graph.Constant
}

func (f Model) shared() parts {
	b, d := graph.D("B"), graph.Int(f.Hidden)
	p := parts{
		Model: f, x: layers.ModelInput("x", b, graph.Int(f.Channels), graph.D("h"), graph.D("w")), timestep: layers.ModelInput("timestep", b),
		target: layers.ModelInput(targetName, graph.Int(1)), context: layers.ModelInput("context", b, graph.D("S_txt"), graph.Int(f.Context)),
		stream: layers.Inner("stream", b, graph.D("S"), d), time: layers.Inner("time", b, d), freqs: layers.Frequencies(),
	}
	p.target.PerStep = true
	for _, k := range []kind{
		{name: "image", blocks: "content_mode_blocks.image", tokens: graph.D("S_x")},
		{name: "image_cond", blocks: "content_mode_blocks.image_cond", tokens: graph.D("S_ref")},
		{name: "txt", blocks: "txt_mode_blocks", tokens: graph.D("S_txt")},
	} {
		k.state = layers.Inner(k.name, b, k.tokens, d)
		k.early, k.joint = layers.Inner(k.name+".early", b, graph.Int(3*f.Hidden)), layers.Inner(k.name+".joint", b, graph.Int(3*f.Hidden))
		p.kinds = append(p.kinds, k)
	}
	// Neighbouring cells are half a position apart. References differ in their index.
	picture := func(h, w graph.Expr, index int64) graph.Positions {
		zero := graph.Int(0)
		return graph.Positions{Grid: layers.Shape(h, w), Axes: []int{-1, 0, 1, -1}, Minus: layers.Shape(zero, zero, zero, graph.Int(2*index)), Per: 2}
	}
	positions := []graph.Positions{picture(graph.D("h"), graph.D("w"), 0)}
	for k := range refs {
		h, w := layers.RefDim(k, "h"), layers.RefDim(k, "w")
		p.refs = append(p.refs, layers.ModelInput(fmt.Sprintf("ref.%d", k), b, graph.Int(f.Channels), h, w))
		positions = append(positions, picture(h, w, int64(k)+1))
	}
	positions = append(positions, graph.Positions{Grid: layers.Shape(graph.D("S_txt")), Axes: []int{-1, -1, -1, 0}})
	rope := func(name string, r graph.Recipe) graph.Constant {
		return graph.Constant{Name: name, Recipe: r, Theta: theta, Axes: f.Axes, Shape: layers.Shape(graph.D("S"), graph.Int(f.headSize()/2)), Positions: positions}
	}
	p.cos, p.sin = rope("rope.cos", graph.RopeCos), rope("rope.sin", graph.RopeSin)
	zeros := func(name string, n graph.Expr) graph.Constant {
		return graph.Constant{Name: name, Recipe: graph.Numbers, Shape: layers.Shape(n), Positions: []graph.Positions{{Grid: layers.Shape(n), Axes: []int{-1}}}}
	}
	p.zero, p.rows = zeros("zero", graph.Int(1)), zeros("rows", b)
	return p
}

func dims() []graph.Dim {
	of, tokens := layers.RefCells(refs, pixels)
	return slices.Concat([]graph.Dim{
		layers.Batch(), layers.TextTokens(),
		{Name: "h", Min: 1, Max: 512, Request: "height", Unit: pixels},
		{Name: "w", Min: 1, Max: 512, Request: "width", Unit: pixels},
	}, of, []graph.Dim{
		layers.Derived("S_x", graph.Product(graph.D("h"), graph.D("w"))),
		layers.Derived("S_ref", graph.Sum(tokens...)),
		layers.Derived("S", graph.Sum(graph.D("S_x"), graph.D("S_ref"), graph.D("S_txt"))),
	})
}

// Build returns the model's computation graph.
func (f Model) Build(arch.Options) *graph.Model {
	p := f.shared()
	m := &graph.Model{
		Arch:      name,
		Dims:      dims(),
		Inputs:    append([]graph.Value{p.x, p.timestep, p.context}, p.refs...),
		Output:    graph.Value{Name: "out", Shape: p.x.Shape, Kind: graph.F32},
		Constants: []graph.Constant{p.cos, p.sin, p.freqs, p.zero, p.rows},
		Travel:    []graph.Value{p.time},
		Head:      p.head(),
		Runs: []graph.Run{
			{Name: "own_blocks", Count: f.Separate, Block: p.ownBlock()},
			{Name: "single_blocks", Count: f.Joint, Entry: p.join(), Block: p.jointBlock(), State: []graph.Value{p.stream}},
		},
		Tail: p.tail(),
	}
	if f.Distilled {
		m.Inputs = append(m.Inputs, p.target)
	}
	for _, k := range p.kinds {
		m.Runs[0].State = append(m.Runs[0].State, k.state)
		m.Travel = append(m.Travel, k.early, k.joint)
	}
	return layers.Finish(m)
}

func begin() *layers.Builder { return &layers.Builder{Unbiased: true} }

// head computes the three kinds of tokens, the modulations of all blocks, and each request's embedded noise level
// for the tail. References and text are modulated for noise level 0.
func (p parts) head() graph.Graph {
	b := begin()
	x, timestep, context := b.Input(p.x), b.Input(p.timestep), b.Input(p.context)
	cells := func(name string, n graph.Expr, x layers.Val) layers.Val {
		return b.Node(graph.OpPatchify, graph.Attrs{Patch: [2]int64{1, 1}}, name+".tokens", graph.Compute,
			layers.Shape(graph.D("B"), n, graph.Int(p.Channels)), b.Cast(name+".cast", graph.Compute, x))
	}
	var tokens []layers.Val
	for k, r := range p.refs {
		tokens = append(tokens, cells(r.Name, layers.RefCellsOf(k), b.Input(r)))
	}
	states := []layers.Val{
		b.Linear("image", "emb_in.image", p.Hidden, p.Channels, cells("x", graph.D("S_x"), x)),
		b.Linear("image_cond", "emb_in.image_cond", p.Hidden, p.Channels, b.Concat("ref.tokens", 1, graph.D("S_ref"), tokens...)),
		b.Linear("txt", "txt_in", p.Hidden, p.Context, b.Cast("context.cast", graph.Compute, context)),
	}
	for i, name := range []string{"emb_in.image", "emb_in.image_cond", "txt_in"} {
		b.Tap(name, graph.TapAsIs, states[i])
	}

	batch, one := graph.D("B"), graph.Int(1)
	freqs, rows := b.Constant(p.freqs), b.Constant(p.rows)
	levels := b.Concat("levels", 0, graph.Sum(batch, one), timestep, b.Constant(p.zero))
	time := b.EmbedNumber("time_in", p.Hidden, b.Sinusoid("time_embedding", timeScale, b.Cast("levels.cast", graph.Compute, levels), freqs))
	if p.Distilled {
		target := b.Sinusoid("target_embedding", timeScale, b.Cast("target.cast", graph.Compute, b.Input(p.target)), freqs)
		time = b.Like(graph.OpAdd, graph.Attrs{}, "time.aimed", time, b.EmbedNumber("ref_time_in", p.Hidden, target))
	}
	own := b.Split(time, 0, []string{"time.x", "time.zero"}, batch, one)[0]
	silu := b.Split(b.Like(graph.OpSiLU, graph.Attrs{}, "time.silu", time), 0, []string{"silu.x", "silu.zero"}, batch, one)
	out := append(states, b.Reshape("time", p.time.Shape, own))
	for i, k := range p.kinds {
		for _, v := range []struct{ name, weights string }{{k.early.Name, "early_stream_modulations."}, {k.joint.Name, "single_stream_modulations."}} {
			mod := b.Linear(v.name, v.weights+k.name+".lin", 3*p.Hidden, p.Hidden, silu[min(i, 1)])
			b.Tap(v.weights+k.name, graph.TapAsIs, mod)
			if i > 0 {
				mod = b.Node(graph.OpTake, graph.Attrs{}, v.name+".each", graph.Compute, k.early.Shape, rows, mod)
			}
			out = append(out, mod)
		}
	}
	b.Output(out...)
	return b.Graph
}

// The chunks of a modulation.
const (
	shift = iota
	scale
	gate
)

func (p parts) chunks(b *layers.Builder, name string, m layers.Val) []layers.Val {
	return b.Chunks(name, p.Hidden, m, "shift", "scale", "gate")
}

// extents returns the names and lengths of the token kinds in the joint stream.
func (p parts) extents() (names []string, tokens []graph.Expr) {
	for _, k := range p.kinds {
		names, tokens = append(names, k.name), append(tokens, k.tokens)
	}
	return names, tokens
}

// block builds attention and the feed-forward layer in parallel. Each range of x has its own modulation in mods.
func (p parts) block(b *layers.Builder, weights string, x, cos, sin layers.Val, mods [][]layers.Val) layers.Val {
	all := b.Graph.Values[x].Shape[1]
	cut := func(name string, x layers.Val) []layers.Val {
		if len(mods) == 1 {
			return []layers.Val{x}
		}
		names, tokens := p.extents()
		for i := range names {
			names[i] = name + "." + names[i]
		}
		return b.Split(x, 1, names, tokens...)
	}
	join := func(name string, parts []layers.Val) layers.Val {
		if len(parts) == 1 {
			return parts[0]
		}
		return b.Concat(name, 1, all, parts...)
	}
	xs := cut("x", x)
	in := make([]layers.Val, len(xs))
	for i, m := range mods {
		in[i] = b.Modulated(fmt.Sprintf("in.%d", i), xs[i], m[scale], m[shift])
	}
	a := join("in", in)
	q, k, v, _ := b.Heads("attn", weights+".norm", p.Heads, p.headSize(), b.Linear("qkv", weights+".qkv", 3*p.Hidden, p.Hidden, a), 0)
	y := b.Linear("attn_out", weights+".attn_out", p.Hidden, p.Hidden, b.Attend(q, k, v, cos, sin))
	h := b.Split(b.Linear("mlp_in", weights+".mlp_in", 2*p.MLP, p.Hidden, a), 2, []string{"mlp.gate", "mlp.up"}, graph.Int(p.MLP), graph.Int(p.MLP))
	gated := b.Like(graph.OpMul, graph.Attrs{}, "mlp.gated", b.Like(graph.OpSiLU, graph.Attrs{}, "mlp.silu", h[0]), h[1])
	y = b.Like(graph.OpAdd, graph.Attrs{}, "found", y, b.Linear("mlp_out", weights+".mlp_out", p.Hidden, p.MLP, gated))
	ys, out := cut("found", y), make([]layers.Val, len(xs))
	for i, m := range mods {
		out[i] = b.Like(graph.OpGatedAdd, graph.Attrs{Fused: true}, fmt.Sprintf("out.%d", i), xs[i], m[gate], ys[i])
	}
	return join("out", out)
}

// ownBlock builds one separate block for each kind of tokens.
func (p parts) ownBlock() graph.Graph {
	b := begin()
	var states, mods []layers.Val
	for _, k := range p.kinds {
		states, mods = append(states, b.Input(k.state)), append(mods, b.Input(k.early))
	}
	names, tokens := p.extents()
	table := func(c graph.Constant) []layers.Val {
		of := make([]string, len(names))
		for i, name := range names {
			of[i] = c.Name + "." + name
		}
		return b.Split(b.Constant(c), 0, of, tokens...)
	}
	cos, sin := table(p.cos), table(p.sin)
	for i, k := range p.kinds {
		b.Prefix = k.name + "."
		states[i] = p.block(b, k.blocks+".{i}", states[i], cos[i], sin[i], [][]layers.Val{p.chunks(b, "mod", mods[i])})
		b.Tap(k.blocks+".{i}", graph.TapAsIs, states[i])
	}
	b.Output(states...)
	return b.Graph
}

// join concatenates the three kinds of tokens into the joint stream.
func (p parts) join() *graph.Graph {
	b := begin()
	var all []layers.Val
	for _, k := range p.kinds {
		all = append(all, b.Input(k.state))
	}
	b.Output(b.Concat("stream", 1, graph.D("S"), all...))
	return &b.Graph
}

func (p parts) jointBlock() graph.Graph {
	b := begin()
	x := b.Input(p.stream)
	var mods [][]layers.Val
	for _, k := range p.kinds {
		mods = append(mods, p.chunks(b, "mod."+k.name, b.Input(k.joint)))
	}
	x = p.block(b, "single_blocks.{i}", x, b.Constant(p.cos), b.Constant(p.sin), mods)
	b.Tap("single_blocks.{i}", graph.TapAsIs, x)
	b.Output(x)
	return b.Graph
}

// tail projects the image's tokens back to the latent.
func (p parts) tail() graph.Graph {
	b := begin()
	x, time := b.Input(p.stream), b.Input(p.time)
	names, tokens := p.extents()
	img := b.Split(x, 1, names, tokens...)[0]
	silu := b.Like(graph.OpSiLU, graph.Attrs{}, "time.silu", time)
	mod := b.Modulation("adaLN", "final_layer.image.adaLN_modulation.1", p.Hidden, silu, "shift", "scale")
	out := b.Linear("final_layer", "final_layer.image.linear", p.Channels, p.Hidden, b.Modulated("img_mod", img, mod[scale], mod[shift]))
	b.Tap("final_layer.image", graph.TapAsIs, out)
	out = b.Node(graph.OpUnpatchify, graph.Attrs{Patch: [2]int64{1, 1}}, "out.compute", graph.Compute, p.x.Shape, out)
	b.Output(b.Cast("out", graph.F32, out))
	return b.Graph
}

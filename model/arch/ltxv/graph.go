// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package ltxv

import (
	"math"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/layers"
	"github.com/distorch/distorch/model/graph"
)

// Model holds the hyper-parameters of an LTX-Video transformer (Lightricks/LTX-Video, ComfyUI
// comfy/ldm/lightricks/model.py). It has one stream with a token for each latent cell. Each block runs
// self-attention, then cross-attention to the text.
//
// Every forward takes x [B,Channels,T,h,w] and each token's noise level and position, which the function inputs
// computes. The conditioning is context [B,S_txt,Context]. If the parameter attention_mask is 1, it includes
// attention_mask [B,S_txt], which is added to the text's attention scores.
type Model struct {
	Channels int64 `json:"channels"` // of the latent
	Hidden   int64 `json:"hidden"`   // D
	Heads    int64 `json:"heads"`    //
	MLP      int64 `json:"mlp"`      // width of the feed-forward layers
	Context  int64 `json:"context"`  // width of the text features
	Blocks   int64 `json:"blocks"`   //
	// Causal is set if the first latent frame stands for one video frame, as in later models. Earlier models count
	// 8 frames for it.
	Causal bool `json:"causal_temporal_positioning"`
}

const (
	frames    = 8  // video frames per latent frame
	pixels    = 32 // pixels per latent cell in each direction
	theta     = 10000
	timeScale = 1000
	embedding = 256 // width of a noise level's embedding
	levels    = 16  // maximum number of distinct noise levels in one forward
	eps       = 1e-6
	epsHeads  = 1e-5 // of the norms of queries and keys
	axes      = 3
)

// Arch returns "ltxv".
func (f Model) Arch() string { return name }

func (f Model) headSize() int64 { return f.Hidden / f.Heads }

// parts holds the values and constants that the graphs of one model share.
type parts struct {
	Model
	x, times, rows, places, context, given graph.Value
	stream, embedded, table, txt, at, lies graph.Value
	mask                                   graph.Value
	first, sample, turns                   graph.Constant
	still                                  [2]graph.Constant // cosines and sines of the features that are not rotated
}

func (f Model) shared() parts {
	b, d, s, n := graph.D("B"), graph.Int(f.Hidden), graph.D("S"), graph.Int(levels)
	masked := graph.Product(b, graph.D("mask"))
	step := func(name string, s ...graph.Expr) graph.Value {
		return graph.Value{Name: name, Shape: s, Kind: graph.F32, PerStep: true}
	}
	numbers := func(name string, start int64, axis int, grid ...graph.Expr) graph.Constant {
		return graph.Constant{
			Name: name, Recipe: graph.Numbers, Shape: layers.Shape(graph.Product(grid...)),
			Positions: []graph.Positions{{Grid: grid, Axes: []int{axis}, Start: layers.Shape(graph.Int(start))}},
		}
	}
	p := parts{
		Model: f, x: layers.ModelInput("x", b, graph.Int(f.Channels), graph.D("T"), graph.D("h"), graph.D("w")),
		times: step(timesName, n), rows: step(rowsName, graph.Product(b, s)), places: step(placesName, s, graph.Int(axes+1)),
		context: layers.ModelInput("context", b, graph.D("S_txt"), graph.Int(f.Context)), given: layers.ModelInput("attention_mask", masked, graph.D("S_txt")),
		stream: layers.Inner("stream", b, s, d), embedded: layers.Inner("embedded", n, d), table: layers.Inner("table", n, graph.Int(6*f.Hidden)),
		txt: layers.Inner("txt", b, graph.D("S_txt"), d), mask: layers.Inner("mask", masked, graph.D("S_txt")),
		at: layers.ModelInput("at", graph.Product(b, s)), lies: layers.ModelInput("lies", s, graph.Int(axes)),
		first: numbers("first", 0, -1, graph.Int(1)), sample: numbers("sample", 0, 0, masked, s),
		turns: graph.Constant{Name: "turns", Recipe: graph.Literal, Values: f.multiples(), Shape: layers.Shape(graph.Int(f.turned()))},
	}
	if rest := f.fixed(); rest > 0 {
		p.still = [2]graph.Constant{numbers("still.cos", 1, -1, s, graph.Int(rest)), numbers("still.sin", 0, -1, s, graph.Int(rest))}
	}
	return p
}

// turned counts the feature pairs that each axis rotates. fixed counts the leading pairs that no axis rotates.
func (f Model) turned() int64 { return f.Hidden / (2 * axes) }
func (f Model) fixed() int64  { return f.Hidden/2 - axes*f.turned() }

// multiples returns the frequencies theta^(k/(n-1))·π/2, rounded to float32 as by PyTorch's linspace and pow.
func (f Model) multiples() []float32 {
	out := make([]float32, f.turned())
	n := len(out)
	between := float64(float32(1 / float64(max(1, n-1))))
	for k := range out {
		at := float32(between * float64(k))
		if k >= n/2 {
			at = float32(1 - between*float64(n-1-k))
		}
		out[k] = float32(math.Pow(theta, float64(at))) * float32(math.Pi/2)
	}
	return out
}

func dims() []graph.Dim {
	all := graph.Product(graph.D("T"), graph.D("h"), graph.D("w"))
	return []graph.Dim{
		layers.Batch(), layers.TextTokens(),
		{Name: "T", Min: 1, Max: 256, Request: "frames", Unit: frames},
		{Name: "h", Min: 1, Max: 256, Request: "height", Unit: pixels},
		{Name: "w", Min: 1, Max: 256, Request: "width", Unit: pixels},
		{Name: "mask", Max: 1, Request: "attention_mask", Unit: 1},
		{Name: "S", Derived: &all},
	}
}

// Build returns the model's computation graph.
func (f Model) Build(arch.Options) *graph.Model {
	p := f.shared()
	m := &graph.Model{
		Arch:      name,
		Dims:      dims(),
		Inputs:    []graph.Value{p.x, p.times, p.rows, p.places, p.context, p.given},
		Output:    graph.Value{Name: "out", Shape: p.x.Shape, Kind: graph.F32},
		Constants: []graph.Constant{layers.Frequencies(), p.first, p.sample, p.turns},
		Travel:    []graph.Value{p.embedded, p.table, p.txt, p.mask, p.at, p.lies},
		Head:      p.head(),
		Runs:      []graph.Run{{Name: "transformer_blocks", Count: f.Blocks, Block: p.block(), State: []graph.Value{p.stream}}},
		Tail:      p.tail(),
	}
	if f.fixed() > 0 {
		m.Constants = append(m.Constants, p.still[:]...)
	}
	return layers.Finish(m)
}

// head computes the stream, the modulation for each noise level, and the text.
func (p parts) head() graph.Graph {
	b := &layers.Builder{}
	d, n, s := p.Hidden, graph.D("B"), graph.D("S")
	x := b.Reshape("x.cells", layers.Shape(n, graph.Int(p.Channels), s), b.Cast("x.cast", graph.Compute, b.Input(p.x)))
	x = b.Node(graph.OpTranspose, graph.Attrs{Perm: []int{0, 2, 1}}, "x.tokens", graph.Compute, layers.Shape(n, s, graph.Int(p.Channels)), x)
	stream := b.Linear("stream", "patchify_proj", d, p.Channels, x)
	b.Tap("patchify_proj", graph.TapAsIs, stream)

	const weights = "adaln_single."
	e := b.Linear("embedded.0", weights+"emb.timestep_embedder.linear_1", d, embedding, b.Sinusoid("time_embedding", timeScale, b.Input(p.times), b.Constant(layers.Frequencies())))
	e = b.Linear("embedded", weights+"emb.timestep_embedder.linear_2", d, d, b.Like(graph.OpSiLU, graph.Attrs{}, "embedded.1", e))
	b.Tap("adaln.embedded", graph.TapAsIs, e)
	table := b.Linear("table", weights+"linear", 6*d, d, b.Like(graph.OpSiLU, graph.Attrs{}, "embedded.silu", e))
	b.Tap("adaln.table", graph.TapAsIs, table)

	txt := b.Linear("txt.0", "caption_projection.linear_1", d, p.Context, b.Cast("context.cast", graph.Compute, b.Input(p.context)))
	txt = b.Linear("txt", "caption_projection.linear_2", d, d, b.Like(graph.OpGELUTanh, graph.Attrs{}, "txt.1", txt))
	b.Tap("caption_projection", graph.TapAsIs, txt)

	// The last column is the time for models that are not Causal.
	places := b.Split(b.Input(p.places), 1, []string{"causal", "across", "uniform"}, graph.Int(1), graph.Int(2), graph.Int(1))
	time := places[2]
	if p.Causal {
		time = places[0]
	}
	b.Output(stream, e, table, txt, b.Cast("mask", graph.Compute, b.Input(p.given)), b.Reshape("at", p.at.Shape, b.Input(p.rows)),
		b.Concat("lies", 1, graph.Int(axes), time, places[1]))
	return b.Graph
}

// rotation computes the rotary cosines and sines [S,D/2] across all heads. The angles are multiples of a position,
// with the axes interleaved.
func (p parts) rotation(b *layers.Builder) (cos, sin layers.Val) {
	s, each := graph.D("S"), graph.Int(p.turned())
	all := graph.Product(s, graph.Int(axes))
	pairs := b.Node(graph.OpTimestepEmbedding, graph.Attrs{}, "angles", graph.F32, layers.Shape(all, graph.Int(2*p.turned())), b.Reshape("lies.flat", layers.Shape(all), b.Input(p.lies)), b.Constant(p.turns))
	var out [2]layers.Val
	names := []string{"cos", "sin"}
	for i, v := range b.Split(pairs, 1, []string{"cos.axes", "sin.axes"}, each, each) {
		v = b.Reshape(names[i]+".places", layers.Shape(s, graph.Int(axes), each), v)
		v = b.Node(graph.OpTranspose, graph.Attrs{Perm: []int{0, 2, 1}}, names[i]+".turns", graph.F32, layers.Shape(s, each, graph.Int(axes)), v)
		v = b.Reshape(names[i]+".turned", layers.Shape(s, graph.Int(axes*p.turned())), v)
		if rest := p.fixed(); rest > 0 {
			v = b.Concat(names[i], 1, graph.Int(p.Hidden/2), b.Reshape(names[i]+".still", layers.Shape(s, graph.Int(rest)), b.Constant(p.still[i])), v)
		}
		out[i] = v
	}
	return out[0], out[1]
}

// walk builds a graph in which every token has its own noise level, indexed by at.
type walk struct {
	parts
	*layers.Builder
	at layers.Val
}

// each gathers every token's row of a table [levels,D], giving [B·S,D].
func (w walk) each(name string, table layers.Val) layers.Val {
	return w.Node(graph.OpTake, graph.Attrs{}, name, graph.Compute, layers.Shape(w.tokens(), graph.Int(w.Hidden)), w.at, table)
}

// tokens counts the tokens of all samples.
func (w walk) tokens() graph.Expr { return w.Graph.Values[w.at].Shape[0] }

// alone reshapes x [B,S,D] into a batch of single tokens, so that each has its own modulation.
func (w walk) alone(name string, x layers.Val) layers.Val {
	return w.Reshape(name, layers.Shape(w.tokens(), graph.Int(1), graph.Int(w.Hidden)), x)
}

// modulated computes normed·(1+scale)+shift.
func (w walk) modulated(name string, normed, scale, shift layers.Val) layers.Val {
	y := w.Like(graph.OpModulate, graph.Attrs{}, name+".tokens", w.alone(name+".x", normed), w.each(name+".scale", scale), w.each(name+".shift", shift))
	return w.Reshape(name, w.stream.Shape, y)
}

// gated computes x + gate·y.
func (w walk) gated(name string, x, gate, y layers.Val) layers.Val {
	out := w.Like(graph.OpGatedAdd, graph.Attrs{}, name+".tokens", w.alone(name+".x", x), w.each(name+".gate", gate), w.alone(name+".y", y))
	return w.Reshape(name, w.stream.Shape, out)
}

// tables adds a stored table to the noise levels' table [levels,k·D], and splits the sum into k chunks.
func (w walk) tables(weight string, of layers.Val, chunks ...string) []layers.Val {
	k := int64(len(chunks))
	own := w.Reshape("own.row", layers.Shape(graph.Int(1), graph.Int(k*w.Hidden)), w.Table("own", weight, w.Constant(w.first), 1, k, w.Hidden))
	return w.Chunks("mod", w.Hidden, w.Like(graph.OpAdd, graph.Attrs{}, "mod", of, own), chunks...)
}

func (p parts) block() graph.Graph {
	w := walk{parts: p, Builder: &layers.Builder{}}
	x, txt, mask := w.Input(p.stream), w.Input(p.txt), w.Input(p.mask)
	w.at = w.Input(p.at)
	const weights = "transformer_blocks.{i}."
	m := w.tables(weights+"scale_shift_table", w.Input(p.table), "shift1", "scale1", "gate1", "shift2", "scale2", "gate2")
	cos, sin := p.rotation(w.Builder)
	norm := func(name string) layers.Val { return w.Like(graph.OpRMSNorm, graph.Attrs{Eps: eps}, name, x) }

	y := w.modulated("mod1", norm("norm1"), m[1], m[0])
	x = w.gated("attended", x, m[2], w.attend("attn1", y, y, graph.D("S"), 0, cos, sin))

	tokens, masked := graph.D("S"), p.mask.Shape[0]
	rows := w.Node(graph.OpTake, graph.Attrs{}, "mask.rows", graph.Compute, layers.Shape(graph.Product(masked, tokens), graph.D("S_txt")), w.Constant(p.sample), mask)
	seen := w.Reshape("mask.all", layers.Shape(masked, tokens, graph.D("S_txt")), rows)
	x = w.Like(graph.OpAdd, graph.Attrs{}, "told", x, w.attend("attn2", x, txt, graph.D("S_txt"), seen))

	h := w.Linear("ff.0", weights+"ff.net.0.proj", p.MLP, p.Hidden, w.modulated("mod2", norm("norm2"), m[4], m[3]))
	x = w.gated("out", x, m[5], w.Linear("ff.2", weights+"ff.net.2", p.Hidden, p.MLP, w.Like(graph.OpGELUTanh, graph.Attrs{}, "ff.1", h)))
	w.Tap("block.{i}", graph.TapAsIs, x)
	w.Output(x)
	return w.Graph
}

// attend builds attention from x to at, which has the given number of tokens. It uses the rotary tables in turn if
// there are any, and mask otherwise.
func (w walk) attend(name string, x, at layers.Val, tokens graph.Expr, mask layers.Val, turn ...layers.Val) layers.Val {
	weights := "transformer_blocks.{i}." + name + "."
	heads := func(part string, of layers.Val, n graph.Expr) layers.Val {
		v := w.Linear(name+"."+part+".flat", weights+"to_"+part, w.Hidden, w.Hidden, of)
		if part != "v" {
			v = w.RMSNorm(name+"."+part+".norm", weights+part+"_norm.weight", epsHeads, w.Hidden, v)
			if len(turn) > 0 {
				v = w.Reshape(name+"."+part+".whole", layers.Shape(graph.D("B"), n, graph.Int(1), graph.Int(w.Hidden)), v)
				v = w.Like(graph.OpRoPE, graph.Attrs{}, name+"."+part+".turned", v, turn[0], turn[1])
			}
		}
		return w.Reshape(name+"."+part, layers.Shape(graph.D("B"), n, graph.Int(w.Model.Heads), graph.Int(w.headSize())), v)
	}
	in := []layers.Val{heads("q", x, graph.D("S")), heads("k", at, tokens), heads("v", at, tokens)}
	if len(turn) == 0 {
		in = append(in, mask)
	}
	o := w.Like(graph.OpAttention, graph.Attrs{Scale: 1 / math.Sqrt(float64(w.headSize()))}, name+".heads", in...)
	return w.Linear(name, weights+"to_out.0", w.Hidden, w.Hidden, w.Reshape(name+".all", w.stream.Shape, o))
}

// tail projects the stream back to the latent.
func (p parts) tail() graph.Graph {
	w := walk{parts: p, Builder: &layers.Builder{}}
	x, e := w.Input(p.stream), w.Input(p.embedded)
	w.at = w.Input(p.at)
	m := w.tables("scale_shift_table", w.Concat("embedded.twice", 1, graph.Int(2*p.Hidden), e, e), "shift", "scale")
	y := w.modulated("last", w.Like(graph.OpLayerNorm, graph.Attrs{Eps: eps}, "norm", x), m[1], m[0])
	out := w.Linear("proj_out", "proj_out", p.Channels, p.Hidden, y)
	w.Tap("proj_out", graph.TapAsIs, out)
	n, c := graph.D("B"), graph.Int(p.Channels)
	out = w.Node(graph.OpTranspose, graph.Attrs{Perm: []int{0, 2, 1}}, "out.cells", graph.Compute, layers.Shape(n, c, graph.D("S")), out)
	w.Output(w.Cast("out", graph.F32, w.Reshape("out.compute", p.x.Shape, out)))
	return w.Graph
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package hunyuan

import (
	"fmt"
	"math"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/layers"
	"github.com/distorch/distorch/model/graph"
)

// Model holds the hyper-parameters of a HunyuanVideo transformer (diffusers transformer_hunyuan_video.py, ComfyUI
// comfy/ldm/hunyuan_video/model.py). Two blocks refine the text. FLUX.1's two runs of blocks then process the
// patches of the latent's frames, followed by the text.
//
// Every forward takes x [B,Channels,T,h,w] with even h and w, and timestep [B]. The conditioning is context
// [B,S_txt,Context] and y [B,Vector], and for some models guidance [B] and concat [B,Concat,T,h,w]. The following
// inputs cost nothing when absent:
//   - context_padding [B,S_pad,Context], the padding rows of the text. They affect only the text's mean.
//   - guiding_frame_index [B], the timestep of a supplied first frame.
//   - ref.0 [B,Channels,1,h_0,w_0].
type Model struct {
	Channels int64   `json:"channels"`        // of the latent
	Concat   int64   `json:"concat_channels"` // additional input channels
	Hidden   int64   `json:"hidden"`          // D
	Heads    int64   `json:"heads"`           //
	MLP      int64   `json:"mlp"`             // width of the feed-forward layers
	Context  int64   `json:"context"`         // width of the text features
	Vector   int64   `json:"vector"`          // width of the pooled text features
	Double   int64   `json:"double_blocks"`   //
	Single   int64   `json:"single_blocks"`   // may be 0
	Axes     []int64 `json:"axes_dim"`        // RoPE dimensions of frame, row, column; they add up to the head size
	Guidance bool    `json:"guidance_embed"`
}

const (
	patch         = 2 // latent cells per token in each direction
	pixels        = 8 // pixels per latent cell in each direction
	frames        = 4 // video frames per latent frame
	theta         = 256
	embedding     = 256 // width of a noise level's embedding
	guidanceScale = 1000
	refiners      = 2
	eps           = 1e-6
	widestHead    = 512 // largest head size that attention supports
)

// Arch returns "hunyuan_video".
func (f Model) Arch() string { return name }

func (f Model) headSize() int64 { return f.Hidden / f.Heads }

// refs returns the number of reference latents that the model accepts. A model with concat channels accepts none,
// because references lack these channels.
func (f Model) refs() int {
	if f.Concat > 0 {
		return 0
	}
	return 1
}

// parts holds the values and constants that the graphs of one model share.
type parts struct {
	Model
	x, timestep, first, context, padding, y, guidance, concat, ref graph.Value
	img, txt, joint, vec                                           graph.Value
	cos, sin, freqs                                                graph.Constant
	// firstRows indexes the first frames' timesteps. Without them, it indexes the requests' timesteps.
	firstRows graph.Constant
}

// guided counts the first frames that have their own timestep.
func guided() graph.Expr { return graph.Product(graph.D("B"), graph.D("guided")) }

// times counts the timesteps: the requests', followed by the first frames'.
func times() graph.Expr { return graph.Sum(graph.D("B"), guided()) }

// cells converts a side length from tokens to latent cells.
func cells(tokens graph.Expr) graph.Expr { return graph.Product(graph.Int(patch), tokens) }

func (f Model) shared() parts {
	b, d, t, s := graph.D("B"), graph.Int(f.Hidden), graph.D("T"), graph.D("S")
	h, w := cells(graph.D("H2")), cells(graph.D("W2"))
	rope := func(name string, r graph.Recipe) graph.Constant {
		return graph.Constant{
			Name: name, Recipe: r, Theta: theta, Axes: f.Axes, RoundPositions: true,
			Shape: layers.Shape(s, graph.Int(f.headSize()/2)), Positions: f.positions(),
		}
	}
	return parts{
		Model: f, x: layers.ModelInput("x", b, graph.Int(f.Channels), t, h, w), timestep: layers.ModelInput("timestep", b), first: layers.ModelInput("guiding_frame_index", guided()),
		context: layers.ModelInput("context", b, graph.D("S_txt"), graph.Int(f.Context)), padding: layers.ModelInput("context_padding", b, graph.D("S_pad"), graph.Int(f.Context)),
		y: layers.ModelInput("y", b, graph.Int(f.Vector)), guidance: layers.ModelInput("guidance", b), concat: layers.ModelInput("concat", b, graph.Int(f.Concat), t, h, w),
		ref: layers.ModelInput("ref.0", b, graph.Int(f.Channels), graph.Int(1), cells(layers.RefDim(0, "H2")), cells(layers.RefDim(0, "W2"))),
		img: layers.Inner("img", b, graph.D("S_img"), d), txt: layers.Inner("txt", b, graph.D("S_txt"), d), joint: layers.Inner("joint", b, s, d), vec: layers.Inner("vec", times(), d),
		cos: rope("rope.cos", graph.RopeCos), sin: rope("rope.sin", graph.RopeSin), freqs: layers.Frequencies(),
		firstRows: graph.Constant{
			Name: "first.rows", Recipe: graph.Numbers, Shape: layers.Shape(b),
			Positions: []graph.Positions{{Grid: layers.Shape(b), Axes: []int{0}, Start: layers.Shape(guided())}},
		},
	}
}

// positions returns the rotary positions of the reference, the video and the text. The reference lies beside the
// video and one frame before it. The text's positions are zero.
func (f Model) positions() []graph.Positions {
	zero, one := graph.Int(0), graph.Int(1)
	out := []graph.Positions{
		{Grid: layers.Shape(graph.D("T"), graph.D("H2"), graph.D("W2")), Axes: []int{0, 1, 2}},
		{Grid: layers.Shape(graph.D("S_txt")), Axes: []int{-1, -1, -1}},
	}
	if f.refs() == 0 {
		return out
	}
	return append([]graph.Positions{{
		Grid: layers.Shape(layers.RefDim(0, "H2"), layers.RefDim(0, "W2")), Axes: []int{-1, 0, 1},
		Start: layers.Shape(zero, zero, graph.D("W2")), Minus: layers.Shape(one, zero, zero),
	}}, out...)
}

// dims returns the dimensions. H2 and W2 are the rows and columns of tokens. S_frame counts the tokens of a frame
// and S_x those of the video. S_img includes the reference, and S_rest is S_img without the first S_frame tokens.
func (f Model) dims() []graph.Dim {
	const token = patch * pixels
	out := []graph.Dim{
		layers.Batch(), layers.TextTokens(),
		{Name: "S_pad", Max: 8192, Request: "text_padding", Unit: 1},
		{Name: "T", Min: 1, Max: 256, Request: "frames", Unit: frames},
		{Name: "H2", Min: 1, Max: 256, Request: "height", Unit: token},
		{Name: "W2", Min: 1, Max: 256, Request: "width", Unit: token},
		{Name: "guided", Max: 1, Request: "guiding_frame_index", Unit: 1},
		layers.Derived("S_frame", graph.Product(graph.D("H2"), graph.D("W2"))),
		layers.Derived("S_x", graph.Product(graph.D("T"), graph.D("S_frame"))),
	}
	rest, img := graph.Product(graph.Diff(graph.D("T"), graph.Int(1)), graph.D("S_frame")), graph.D("S_x")
	if f.refs() > 0 {
		out = append(out,
			graph.Dim{Name: "ref0_H2", Max: 256, Request: "ref0_height", Unit: token},
			graph.Dim{Name: "ref0_W2", Max: 256, Request: "ref0_width", Unit: token},
		)
		rest, img = graph.Sum(layers.RefTokens(0), rest), graph.Sum(layers.RefTokens(0), img)
	}
	return append(out, layers.Derived("S_rest", rest), layers.Derived("S_img", img), layers.Derived("S", graph.Sum(graph.D("S_img"), graph.D("S_txt"))))
}

// Build returns the model's computation graph.
func (f Model) Build(o arch.Options) *graph.Model {
	p := f.shared()
	guidance := f.Guidance && !o.OmitGuidance
	m := &graph.Model{
		Arch:      name,
		Dims:      f.dims(),
		Inputs:    []graph.Value{p.x, p.timestep, p.context, p.y},
		Output:    graph.Value{Name: "out", Shape: p.x.Shape, Kind: graph.F32},
		Constants: []graph.Constant{p.cos, p.sin, p.freqs, p.firstRows},
		Travel:    []graph.Value{p.vec},
		Head:      p.head(guidance),
		Runs:      []graph.Run{{Name: "double_blocks", Count: f.Double, Block: p.doubleBlock(), State: []graph.Value{p.img, p.txt}}},
		Tail:      p.tail(),
	}
	if guidance {
		m.Inputs = append(m.Inputs, p.guidance)
	}
	if f.Concat > 0 {
		m.Inputs = append(m.Inputs, p.concat)
	}
	m.Inputs = append(m.Inputs, p.padding, p.first)
	if f.refs() > 0 {
		m.Inputs = append(m.Inputs, p.ref)
	}
	if f.Single > 0 {
		m.Runs = append(m.Runs, graph.Run{Name: "single_blocks", Count: f.Single, Entry: p.join(), Block: p.singleBlock(), State: []graph.Value{p.joint}})
	}
	return layers.Finish(m)
}

// head computes img, txt and vec. vec has one row for each timestep that times counts.
func (p parts) head(guidance bool) graph.Graph {
	b := &layers.Builder{}
	freqs, d := b.Constant(p.freqs), p.Hidden
	img := b.Linear("img", "img_in.proj", d, (p.Channels+p.Concat)*patch*patch, p.tokens(b))
	b.Tap("img_in", graph.TapAsIs, img)

	all := b.Concat("times", 0, times(), b.Input(p.timestep), b.Input(p.first))
	embedded := b.Sinusoid("time_embedding", 1, all, freqs)
	time := b.Embedder("time_in", embedding, d, embedded)
	b.Tap("time_in", graph.TapAsIs, own(b, "time_in", time))

	same := b.Embed("vector_in", p.Vector, d, b.Cast("y.cast", graph.Compute, b.Input(p.y)))
	if guidance {
		e := b.Sinusoid("guidance_embedding", guidanceScale, b.Cast("guidance.cast", graph.Compute, b.Input(p.guidance)), freqs)
		same = b.Like(graph.OpAdd, graph.Attrs{}, "vec.guided", same, b.EmbedNumber("guidance_in", d, e))
	}
	rows := b.Reshape("time_in.rows", layers.Shape(graph.Sum(graph.Int(1), graph.D("guided")), graph.D("B"), graph.Int(d)), time)
	vec := b.Like(graph.OpAdd, graph.Attrs{}, "vec.rows", rows, b.Reshape("vec.same", layers.Shape(graph.Int(1), graph.D("B"), graph.Int(d)), same))
	b.Output(img, p.refined(b, own(b, "time_embedding", embedded)), b.Reshape("vec", p.vec.Shape, vec))
	return b.Graph
}

// own returns the rows of v that belong to the requests, without the first frames' rows.
func own(b *layers.Builder, name string, v layers.Val) layers.Val {
	return b.Split(v, 0, []string{name + ".own", name + ".first"}, graph.D("B"), guided())[0]
}

// tokens returns the patches of the reference, followed by the patches of x with its concat channels.
func (p parts) tokens(b *layers.Builder) layers.Val {
	x := b.Cast("x.cast", graph.Compute, b.Input(p.x))
	channels := p.Channels + p.Concat
	if p.Concat > 0 {
		x = b.Concat("x.all", 1, graph.Int(channels), x, b.Cast("concat.cast", graph.Compute, b.Input(p.concat)))
	}
	n := graph.D("S_x")
	if p.refs() == 0 {
		n = graph.D("S_img")
	}
	x = b.FramePatches("x", patch, n, x)
	if p.refs() == 0 {
		return x
	}
	ref := b.FramePatches(p.ref.Name, patch, layers.RefTokens(0), b.Cast("ref.cast", graph.Compute, b.Input(p.ref)))
	return b.Concat("tokens", 1, graph.D("S_img"), ref, x)
}

// refined builds the text refiner. Padding affects only the text's mean, and no token attends to it.
func (p parts) refined(b *layers.Builder, time layers.Val) layers.Val {
	d := p.Hidden
	context := b.Cast("context.cast", graph.Compute, b.Input(p.context))
	all := b.Concat("context.all", 1, graph.Sum(graph.D("S_txt"), graph.D("S_pad")), context, b.Cast("padding.cast", graph.Compute, b.Input(p.padding)))
	c := b.Like(graph.OpAdd, graph.Attrs{}, "txt_in.c",
		b.EmbedNumber("txt_in.t_embedder", d, time), b.Embed("txt_in.c_embedder", p.Context, d, p.mean(b, all)))
	silu := b.Like(graph.OpSiLU, graph.Attrs{}, "txt_in.silu", c)
	x := b.Linear("txt_in", "txt_in.input_embedder", d, p.Context, context)
	for i := range refiners {
		name, weights := fmt.Sprintf("refiner.%d", i), refiner(i)
		gates := b.Modulation(name+".mod", weights+"adaLN_modulation.1", d, silu, "gate1", "gate2")
		qkv := b.Linear(name+".qkv", weights+"self_attn.qkv", 3*d, d, b.LayerNorm(name+".norm1", weights+"norm1", eps, d, x))
		heads := layers.Shape(graph.D("B"), graph.D("S_txt"), graph.Int(p.Heads), graph.Int(p.headSize()))
		var at []layers.Val
		for k, v := range b.Split(qkv, 2, []string{name + ".q_flat", name + ".k_flat", name + ".v_flat"}, graph.Int(d), graph.Int(d), graph.Int(d)) {
			at = append(at, b.Reshape(name+"."+[]string{"q", "k", "v"}[k], heads, v))
		}
		o := b.Like(graph.OpAttention, graph.Attrs{Scale: 1 / math.Sqrt(float64(p.headSize()))}, name+".heads", at...)
		y := b.Linear(name+".proj", weights+"self_attn.proj", d, d, b.Reshape(name+".attn", p.txt.Shape, o))
		x = b.Like(graph.OpGatedAdd, graph.Attrs{}, name+".attended", x, gates[0], y)
		h := b.Linear(name+".mlp.0", weights+"mlp.0", p.MLP, d, b.LayerNorm(name+".norm2", weights+"norm2", eps, d, x))
		h = b.Linear(name+".mlp.2", weights+"mlp.2", d, p.MLP, b.Like(graph.OpSiLU, graph.Attrs{}, name+".mlp.1", h))
		x = b.Like(graph.OpGatedAdd, graph.Attrs{}, name, x, gates[1], h)
		b.Tap(name, graph.TapAsIs, x)
	}
	return x
}

// mean returns the mean of the rows of x [B,n,Context]. It is computed as attention with a zero query, which
// weights all rows equally.
func (p parts) mean(b *layers.Builder, x layers.Val) layers.Val {
	heads := int64(1)
	for p.Context%heads != 0 || p.Context/heads > widestHead {
		heads++
	}
	s := b.Graph.Values[x].Shape
	x = b.Reshape("context.heads", layers.Shape(s[0], s[1], graph.Int(heads), graph.Int(p.Context/heads)), x)
	one := b.Split(x, 1, []string{"context.row", "context.rows"}, graph.Int(1), graph.Diff(s[1], graph.Int(1)))[0]
	zero := b.Like(graph.OpAdd, graph.Attrs{}, "context.zero", one, b.Like(graph.OpScale, graph.Attrs{Factor: -1}, "context.minus", one))
	return b.Reshape("context.mean", layers.Shape(s[0], graph.Int(p.Context)), b.Like(graph.OpAttention, graph.Attrs{Scale: 1}, "context.means", zero, x, x))
}

// stretch is a range of a stream's tokens with its own modulation.
type stretch struct {
	tokens graph.Expr
	mod    []layers.Val // shift, scale and gate, once or twice
}

// stream is a sequence of tokens in one or two stretches.
type stream struct {
	name    string
	x       layers.Val
	parts   []stretch
	q, k, v layers.Val
}

// image returns a stream whose first frame uses its own rows of the modulation m [times,…].
func (p parts) image(b *layers.Builder, name string, x, m layers.Val, rest graph.Expr, chunks ...string) *stream {
	shape := layers.Shape(graph.D("B"), b.Graph.Values[m].Shape[1])
	first := b.Node(graph.OpTake, graph.Attrs{}, name+"_first", graph.Compute, shape, b.Constant(p.firstRows), m)
	return &stream{name: name, x: x, parts: []stretch{
		{graph.D("S_frame"), b.Chunks(name+"_first", p.Hidden, first, chunks...)},
		{rest, b.Chunks(name+"_mod", p.Hidden, own(b, name+"_mod", m), chunks...)},
	}}
}

// each splits values into the stream's stretches, calls f for each stretch and concatenates the results.
func (s *stream) each(b *layers.Builder, name string, f func(name string, m []layers.Val, v []layers.Val) layers.Val, values ...layers.Val) layers.Val {
	if len(s.parts) == 1 {
		return f(name, s.parts[0].mod, values)
	}
	var names []string
	var tokens []graph.Expr
	for i, part := range s.parts {
		names, tokens = append(names, fmt.Sprint(name, ".", i)), append(tokens, part.tokens)
	}
	cut := make([][]layers.Val, len(s.parts))
	for k, v := range values {
		of := make([]string, len(names))
		for i, n := range names {
			of[i] = fmt.Sprint(n, ".of", k)
		}
		for i, part := range b.Split(v, 1, of, tokens...) {
			cut[i] = append(cut[i], part)
		}
	}
	var out []layers.Val
	for i, part := range s.parts {
		out = append(out, f(names[i], part.mod, cut[i]))
	}
	return b.Concat(name, 1, b.Graph.Values[values[0]].Shape[1], out...)
}

// modulated computes LN(x)·(1+scale)+shift. first is the index of the shift chunk.
func (s *stream) modulated(b *layers.Builder, name string, x layers.Val, first int) layers.Val {
	return s.each(b, name, func(name string, m, v []layers.Val) layers.Val { return b.Modulated(name, v[0], m[first+1], m[first]) }, x)
}

// gated computes x + gate·y. gate is the index of a chunk.
func (s *stream) gated(b *layers.Builder, name string, x, y layers.Val, gate int) layers.Val {
	return s.each(b, name, func(name string, m, v []layers.Val) layers.Val {
		return b.Like(graph.OpGatedAdd, graph.Attrs{}, name, v[0], m[gate], v[1])
	}, x, y)
}

func (p parts) doubleBlock() graph.Graph {
	b := &layers.Builder{}
	img, txt, vec := b.Input(p.img), b.Input(p.txt), b.Input(p.vec)
	cos, sin := b.Constant(p.cos), b.Constant(p.sin)
	silu := b.Like(graph.OpSiLU, graph.Attrs{}, "vec.silu", vec)
	chunks := []string{"shift1", "scale1", "gate1", "shift2", "scale2", "gate2"}
	const weights = "double_blocks.{i}."
	i := p.image(b, "img", img, b.Linear("img_mod", weights+"img_mod.lin", 6*p.Hidden, p.Hidden, silu), graph.D("S_rest"), chunks...)
	t := &stream{name: "txt", x: txt, parts: []stretch{{graph.D("S_txt"), b.Modulation("txt_mod", weights+"txt_mod.lin", p.Hidden, own(b, "vec", silu), chunks...)}}}
	for _, s := range []*stream{i, t} {
		qkv := b.Linear(s.name+"_attn.qkv", weights+s.name+"_attn.qkv", 3*p.Hidden, p.Hidden, s.modulated(b, s.name+"_mod1", s.x, 0))
		s.q, s.k, s.v, _ = b.Heads(s.name+"_attn", weights+s.name+"_attn.norm", p.Heads, p.headSize(), qkv, 0)
	}
	all := graph.D("S")
	q, k, v := b.Concat("q", 1, all, i.q, t.q), b.Concat("k", 1, all, i.k, t.k), b.Concat("v", 1, all, i.v, t.v)
	o := b.Split(b.Attend(q, k, v, cos, sin), 1, []string{"img_attn.attn", "txt_attn.attn"}, graph.D("S_img"), graph.D("S_txt"))
	imgOut, txtOut := p.feedForward(b, i, o[0]), p.feedForward(b, t, o[1])
	b.Tap("double.{i}.img", graph.TapAsIs, imgOut)
	b.Tap("double.{i}.txt", graph.TapAsIs, txtOut)
	b.Output(imgOut, txtOut)
	return b.Graph
}

// feedForward is the second half of a double block for one stream.
func (p parts) feedForward(b *layers.Builder, s *stream, attn layers.Val) layers.Val {
	weights := "double_blocks.{i}." + s.name
	x := s.gated(b, s.name+".attended", s.x, b.Linear(s.name+"_attn.proj", weights+"_attn.proj", p.Hidden, p.Hidden, attn), 2)
	h := b.Linear(s.name+"_mlp.0", weights+"_mlp.0", p.MLP, p.Hidden, s.modulated(b, s.name+"_mod2", x, 3))
	h = b.Linear(s.name+"_mlp.2", weights+"_mlp.2", p.Hidden, p.MLP, b.Like(graph.OpGELUTanh, graph.Attrs{}, s.name+"_mlp.1", h))
	return s.gated(b, s.name+".out", x, h, 5)
}

// join makes the single blocks' stream: the video first.
func (p parts) join() *graph.Graph {
	b := &layers.Builder{}
	img, txt := b.Input(p.img), b.Input(p.txt)
	b.Output(b.Concat("joint", 1, graph.D("S"), img, txt))
	return &b.Graph
}

func (p parts) singleBlock() graph.Graph {
	b := &layers.Builder{}
	x, vec := b.Input(p.joint), b.Input(p.vec)
	cos, sin := b.Constant(p.cos), b.Constant(p.sin)
	const weights = "single_blocks.{i}."
	m := b.Linear("modulation", weights+"modulation.lin", 3*p.Hidden, p.Hidden, b.Like(graph.OpSiLU, graph.Attrs{}, "vec.silu", vec))
	s := p.image(b, "joint", x, m, graph.Sum(graph.D("S_rest"), graph.D("S_txt")), "shift", "scale", "gate")
	u := b.Linear("linear1", weights+"linear1", 3*p.Hidden+p.MLP, p.Hidden, s.modulated(b, "joint_mod", x, 0))
	q, k, v, mlp := b.Heads("attn", weights+"norm", p.Heads, p.headSize(), u, p.MLP)
	both := b.Concat("linear2_in", 2, graph.Int(p.Hidden+p.MLP), b.Attend(q, k, v, cos, sin), b.Like(graph.OpGELUTanh, graph.Attrs{}, "mlp.gelu", mlp))
	out := s.gated(b, "joint.out", x, b.Linear("linear2", weights+"linear2", p.Hidden, p.Hidden+p.MLP, both), 2)
	b.Tap("single.{i}", graph.TapAsIs, out)
	b.Output(out)
	return b.Graph
}

// tail projects the video's tokens back to the latent.
func (p parts) tail() graph.Graph {
	b := &layers.Builder{}
	vec := b.Input(p.vec)
	names, tokens := []string{"x"}, layers.Shape(graph.D("S_x"))
	if p.refs() > 0 {
		names, tokens = append([]string{"ref"}, names...), append(layers.Shape(layers.RefTokens(0)), tokens...)
	}
	last := p.img
	if p.Single > 0 {
		last, names, tokens = p.joint, append(names, "txt"), append(tokens, graph.D("S_txt"))
	}
	x := b.Split(b.Input(last), 1, names, tokens...)[p.refs()]
	m := b.Linear("adaLN", "final_layer.adaLN_modulation.1", 2*p.Hidden, p.Hidden, b.Like(graph.OpSiLU, graph.Attrs{}, "vec.silu", vec))
	s := p.image(b, "img", x, m, graph.Product(graph.Diff(graph.D("T"), graph.Int(1)), graph.D("S_frame")), "shift", "scale")
	out := b.Linear("final_layer", "final_layer.linear", p.Channels*patch*patch, p.Hidden, s.modulated(b, "img_mod", x, 0))
	b.Tap("final_layer", graph.TapAsIs, out)
	b.Output(b.Cast("out", graph.F32, b.Frames("out.compute", patch, p.x.Shape, out)))
	return b.Graph
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package mochi

import (
	"fmt"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/layers"
	"github.com/distorch/distorch/model/graph"
)

// Model holds the hyper-parameters of a Mochi transformer (genmoai/mochi src/genmo/mochi_preview/dit, ComfyUI
// comfy/ldm/genmo/joint_model). Video and text are two streams of different widths with joint attention. Each head
// rotates the video's tokens with its own learned frequencies.
//
// Every forward takes x [B,Channels,T,h,w] with even h and w, and timestep [B]. The conditioning is context
// [B,S_txt,Context] without padding.
type Model struct {
	Channels int64 `json:"channels"` // of the latent
	Hidden   int64 `json:"hidden"`   // width of the video's stream
	Text     int64 `json:"text"`     // width of the text's stream
	Heads    int64 `json:"heads"`    //
	Context  int64 `json:"context"`  // width of the text features
	Blocks   int64 `json:"blocks"`   //
}

const (
	channels  = 12
	patch     = 2
	pixels    = 8 // pixels per latent cell in each direction
	frames    = 6 // video frames per latent frame
	timeScale = 1000
	eps       = 1e-6
	headEps   = 1e-5 // of the norms of queries and keys
	poolHeads = 8    // heads of the attention that pools the text
	// side and area describe the largest frame, in tokens. The positions in a smaller frame are spread to cover
	// the same area.
	side = 192
	area = side * side
)

// Arch returns "mochi".
func (f Model) Arch() string { return name }

func (f Model) headSize() int64 { return f.Hidden / f.Heads }

// angles returns the number of rotary angles per token, over all heads.
func (f Model) angles() int64 { return f.Hidden / 2 }

// inner returns the width of a feed-forward layer after its gate.
func inner(d int64) int64 {
	const multiple = 256
	return (4*d*2/3 + multiple - 1) / multiple * multiple
}

// parts holds the values and constants that the graphs of one model share.
type parts struct {
	Model
	x, timestep, context graph.Value
	video, text, vec     graph.Value
	still, moving        graph.Value // spatial angles of a frame's tokens, and temporal angles of the frames
	freqs, one           graph.Constant
	numbers              map[string]graph.Constant
}

// frame counts the tokens of a frame.
func frame() graph.Expr { return graph.Product(graph.D("H2"), graph.D("W2")) }

func (f Model) shared() parts {
	b, t, high, wide := graph.D("B"), graph.D("T"), graph.D("H2"), graph.D("W2")
	cells := func(tokens graph.Expr) graph.Expr { return graph.Product(graph.Int(patch), tokens) }
	p := parts{
		Model: f, x: layers.ModelInput("x", b, graph.Int(f.Channels), t, cells(high), cells(wide)), timestep: layers.ModelInput("timestep", b),
		context: layers.ModelInput("context", b, graph.D("S_txt"), graph.Int(f.Context)),
		video:   layers.Inner("video", b, graph.D("S_img"), graph.Int(f.Hidden)), text: layers.Inner("text", b, graph.D("S_txt"), graph.Int(f.Text)),
		vec:   layers.Inner("vec", b, graph.Int(f.Hidden)),
		still: layers.ModelInput("angles.still", frame(), graph.Int(f.angles())), moving: layers.ModelInput("angles.moving", t, graph.Int(f.angles())),
		freqs:   layers.Frequencies(),
		one:     graph.Constant{Name: "one", Recipe: graph.Literal, Values: []float32{1}, Shape: layers.Shape(graph.Int(1))},
		numbers: map[string]graph.Constant{},
	}
	numbers := func(name string, of graph.Positions) {
		p.numbers[name] = graph.Constant{Name: name, Recipe: graph.Numbers, Shape: layers.Shape(graph.Product(of.Grid...)), Positions: []graph.Positions{of}}
	}
	same := func(n int64, grid ...graph.Expr) graph.Positions {
		return graph.Positions{Grid: grid, Axes: []int{-1}, Start: layers.Shape(graph.Int(n))}
	}
	centred := func(axis int, of graph.Expr) graph.Positions { // the index relative to the centre
		return graph.Positions{Grid: layers.Shape(high, wide), Axes: []int{axis}, Minus: layers.Shape(graph.Diff(of, graph.Int(1))), Step: 2, Per: 2}
	}
	numbers("ones", same(1, b))
	numbers("zeros.video", same(0, b, graph.Int(f.Hidden)))
	numbers("zeros.text", same(0, b, graph.Int(f.Text)))
	numbers("zeros.context", same(0, b, graph.Int(f.Context)))
	numbers("axes", graph.Positions{Grid: layers.Shape(graph.Int(3)), Axes: []int{0}})
	numbers("axis.frame", same(0, t))
	numbers("axis.row", same(1, high, wide))
	numbers("axis.column", same(2, high, wide))
	numbers("frames", graph.Positions{Grid: layers.Shape(t), Axes: []int{0}})
	numbers("rows", centred(0, high))
	numbers("columns", centred(1, wide))
	numbers("frame", graph.Positions{Grid: layers.Shape(t, high, wide), Axes: []int{0}})
	numbers("first", same(0, graph.Int(1)))
	p.numbers["filled"] = graph.Constant{
		Name: "filled", Recipe: graph.Numbers, Shape: layers.Shape(graph.Int(area)),
		Positions: []graph.Positions{same(1, high, wide), same(0, graph.Diff(graph.Int(area), frame()))},
	}
	return p
}

func dims() []graph.Dim {
	return []graph.Dim{
		layers.Batch(), layers.TextTokens(),
		{Name: "T", Min: 1, Max: 256, Request: "frames", Unit: frames},
		{Name: "H2", Min: 1, Max: side, Request: "height", Unit: pixels * patch},
		{Name: "W2", Min: 1, Max: side, Request: "width", Unit: pixels * patch},
		layers.Derived("S_img", graph.Product(graph.D("T"), frame())),
		layers.Derived("S", graph.Sum(graph.D("S_img"), graph.D("S_txt"))),
	}
}

// Build returns the model's computation graph.
func (f Model) Build(arch.Options) *graph.Model {
	p := f.shared()
	state := []graph.Value{p.video, p.text}
	m := &graph.Model{
		Arch:      name,
		Dims:      dims(),
		Inputs:    []graph.Value{p.x, p.timestep, p.context},
		Output:    graph.Value{Name: "out", Shape: p.x.Shape, Kind: graph.F32},
		Constants: []graph.Constant{p.freqs, p.one},
		Travel:    []graph.Value{p.vec, p.still, p.moving},
		Head:      p.head(),
		Runs: []graph.Run{
			{Name: "blocks", Count: f.Blocks - 1, Block: p.block("{i}", false), State: state},
			{Name: "last_block", Count: 1, Block: p.block(fmt.Sprintf("{i+%d}", f.Blocks-1), true), State: state},
		},
		Tail: p.tail(),
	}
	for _, name := range arch.SortedKeys(p.numbers) {
		m.Constants = append(m.Constants, p.numbers[name])
	}
	return layers.Finish(m)
}

// head computes the streams, the angles of the video's tokens, and vec: silu of the embedded time and pooled text.
func (p parts) head() graph.Graph {
	b := &layers.Builder{}
	x, timestep, context := b.Input(p.x), b.Input(p.timestep), b.Input(p.context)
	features := p.Channels * patch * patch
	video := b.Linear("video", "x_embedder.proj", p.Hidden, features, b.FramePatches("x", patch, graph.D("S_img"), b.Cast("x.cast", graph.Compute, x)))
	b.Tap("x_embedder", graph.TapAsIs, video)
	context = b.Cast("context.cast", graph.Compute, context)
	text := b.Linear("text", "t5_yproj", p.Text, p.Context, context)
	b.Tap("t5_yproj", graph.TapAsIs, text)

	// The model takes 1 - sigma.
	left := b.Like(graph.OpAdd, graph.Attrs{}, "signal", b.Like(graph.OpScale, graph.Attrs{Factor: -1}, "timestep.negative", timestep), b.Constant(p.numbers["ones"]))
	time := b.Sinusoid("time_embedding", timeScale, left, b.Constant(p.freqs))
	time = b.Linear("t_embedder.mlp.0", "t_embedder.mlp.0", p.Hidden, b.Graph.Values[time].Shape[1].Value, time)
	time = b.Linear("t_embedder", "t_embedder.mlp.2", p.Hidden, p.Hidden, b.Like(graph.OpSiLU, graph.Attrs{}, "t_embedder.silu", time))
	b.Tap("t_embedder", graph.TapAsIs, time)
	vec := b.Like(graph.OpAdd, graph.Attrs{}, "vec.sum", time, p.pooled(b, context))
	b.Output(video, text, b.Like(graph.OpSiLU, graph.Attrs{}, "vec", vec))
	b.Output(p.turns(b)...)
	return b.Graph
}

// pooled builds attention pooling. The mean of the text's rows attends to itself and to the rows.
func (p parts) pooled(b *layers.Builder, context layers.Val) layers.Val {
	n, one, size := graph.D("B"), graph.Int(1), p.Context/poolHeads
	heads := func(name string, tokens graph.Expr, x layers.Val) layers.Val {
		return b.Reshape(name, layers.Shape(n, tokens, graph.Int(poolHeads), graph.Int(size)), x)
	}
	// A zero query weights all keys equally.
	rows := heads("context.heads", graph.D("S_txt"), context)
	b.Prefix = "mean."
	mean := b.Attention(b.Cast("query", graph.Compute, heads("query.f32", one, b.Constant(p.numbers["zeros.context"]))), rows, rows)
	b.Prefix = "pool."
	all := graph.Sum(one, graph.D("S_txt"))
	kv := b.Linear("pool.kv", "t5_y_embedder.to_kv", 2*p.Context, p.Context, b.Concat("keys", 1, all, mean, context))
	cut := b.Split(kv, 2, []string{"k_flat", "v_flat"}, graph.Int(p.Context), graph.Int(p.Context))
	q := b.Linear("pool.q", "t5_y_embedder.to_q", p.Context, p.Context, mean)
	found := b.Attention(heads("q", one, q), heads("k", all, cut[0]), heads("v", all, cut[1]))
	b.Prefix = ""
	out := b.Linear("pool.out", "t5_y_embedder.to_out", p.Hidden, p.Context, found)
	out = b.Reshape("pool", p.vec.Shape, out)
	b.Tap("t5_y_embedder", graph.TapAsIs, out)
	return out
}

// turns computes the spatial angles of a frame's tokens and the temporal angles of the frames. An angle is the sum
// over the axes of position times learned frequency.
func (p parts) turns(b *layers.Builder) []layers.Val {
	table := b.Table("pos_frequencies", "pos_frequencies", b.Constant(p.numbers["axes"]), 3, p.angles())
	table = b.Cast("pos_frequencies.f32", graph.F32, table)
	// The row has area elements, with a 1 for each token of a frame. After the RMS norm, its first element is
	// sqrt(area/tokens), the distance between positions.
	row := b.Reshape("filled.row", layers.Shape(graph.Int(1), graph.Int(area)), b.Constant(p.numbers["filled"]))
	apart := b.Like(graph.OpRMSNorm, graph.Attrs{Eps: 1e-12}, "filled.norm", row)
	apart = b.Node(graph.OpTake, graph.Attrs{}, "apart", graph.F32, layers.Shape(graph.Int(1), graph.Int(1)), b.Constant(p.numbers["first"]),
		b.Reshape("filled.column", layers.Shape(graph.Int(area), graph.Int(1)), apart))

	of := func(axis, at string, n graph.Expr, spread bool) layers.Val {
		all := b.Node(graph.OpTake, graph.Attrs{}, at+".frequencies", graph.F32, layers.Shape(n, graph.Int(p.angles())), b.Constant(p.numbers[axis]), table)
		positions := b.Reshape(at+".column", layers.Shape(n, graph.Int(1)), b.Constant(p.numbers[at]))
		if spread {
			positions = b.Like(graph.OpMul, graph.Attrs{}, at+".apart", positions, apart)
		}
		return b.Like(graph.OpMul, graph.Attrs{}, at+".angles", all, positions)
	}
	still := b.Like(graph.OpAdd, graph.Attrs{}, p.still.Name, of("axis.row", "rows", frame(), true), of("axis.column", "columns", frame(), true))
	return []layers.Val{still, of("axis.frame", "frames", graph.D("T"), false)}
}

// stream is the video or the text in a block.
type stream struct {
	name   string // "x" or "y", as in the weights' names
	width  int64
	tokens graph.Expr
	x      layers.Val
	mod    []layers.Val // scale and gate of the attention, then of the feed-forward
	zeros  layers.Val   // a shift of zero
}

// block builds the block whose number in the checkpoint is at. The last block leaves the text unchanged.
func (p parts) block(at string, last bool) graph.Graph {
	b, weights := &layers.Builder{}, "blocks."+at+"."
	video, text, vec := b.Input(p.video), b.Input(p.text), b.Input(p.vec)
	cos, sin := p.rotation(b)
	of := func(name, zeros string, width int64, tokens graph.Expr, x layers.Val, chunks ...string) stream {
		m := b.Linear(name+".mod", weights+"mod_"+name, int64(len(chunks))*width, p.Hidden, vec)
		s := stream{name: name, width: width, tokens: tokens, x: x, mod: []layers.Val{m}}
		if len(chunks) > 1 {
			s.mod = b.Chunks(name+".mod", width, m, chunks...)
		}
		s.zeros = b.Cast(zeros+".cast", graph.Compute, b.Reshape(zeros+".rows", layers.Shape(graph.D("B"), graph.Int(width)), b.Constant(p.numbers[zeros])))
		return s
	}
	chunks := []string{"scale1", "gate1", "scale2", "gate2"}
	v := of("x", "zeros.video", p.Hidden, graph.D("S_img"), video, chunks...)
	if last {
		chunks = chunks[:1]
	}
	t := of("y", "zeros.text", p.Text, graph.D("S_txt"), text, chunks...)
	hv, ht, all := p.heads(b, v, weights), p.heads(b, t, weights), graph.D("S")
	for i, name := range []string{"q", "k"} {
		hv[i] = p.turned(b, name, hv[i], cos, sin)
	}
	o := b.Attention(b.Concat("q", 1, all, hv[0], ht[0]), b.Concat("k", 1, all, hv[1], ht[1]), b.Concat("v", 1, all, hv[2], ht[2]))
	found := b.Split(o, 1, []string{"x.found", "y.found"}, v.tokens, t.tokens)
	video = p.after(b, v, weights, found[0])
	if last {
		text = b.Reshape("y.out", p.text.Shape, text)
	} else {
		text = p.after(b, t, weights, found[1])
	}
	b.Tap("block."+at+".x", graph.TapAsIs, video)
	b.Tap("block."+at+".y", graph.TapAsIs, text)
	b.Output(video, text)
	return b.Graph
}

// rotation computes the cosines and sines of the video's tokens, with one row per head.
func (p parts) rotation(b *layers.Builder) (cos, sin layers.Val) {
	still, moving := b.Input(p.still), b.Input(p.moving)
	n, t, count := graph.Int(p.angles()), graph.D("T"), graph.Product(graph.D("S_img"), graph.Int(p.angles()))
	all := b.Node(graph.OpTake, graph.Attrs{}, "angles.frames", graph.F32, layers.Shape(graph.D("S_img"), n), b.Constant(p.numbers["frame"]), moving)
	all = b.Like(graph.OpAdd, graph.Attrs{}, "angles", b.Reshape("angles.apart", layers.Shape(t, frame(), n), all), b.Reshape("angles.frame", layers.Shape(graph.Int(1), frame(), n), still))
	pairs := b.Node(graph.OpTimestepEmbedding, graph.Attrs{}, "angles.pairs", graph.F32, layers.Shape(count, graph.Int(2)), b.Reshape("angles.flat", layers.Shape(count), all), b.Constant(p.one))
	cut := b.Split(pairs, 1, []string{"cos.column", "sin.column"}, graph.Int(1), graph.Int(1))
	rows := layers.Shape(graph.Product(graph.D("S_img"), graph.Int(p.Heads)), graph.Int(p.headSize()/2))
	return b.Reshape("cos", rows, cut[0]), b.Reshape("sin", rows, cut[1])
}

// turned rotates x [B,S_img,heads,size]. Each head has its own angles.
func (p parts) turned(b *layers.Builder, name string, x, cos, sin layers.Val) layers.Val {
	s := b.Graph.Values[x].Shape
	x = b.Reshape(name+".rows", layers.Shape(s[0], graph.Product(s[1], s[2]), graph.Int(1), s[3]), x)
	return b.Reshape(name+".turned", s, b.Like(graph.OpRoPE, graph.Attrs{}, name+".rotated", x, cos, sin))
}

func norm(b *layers.Builder, name string, x layers.Val) layers.Val {
	return b.Like(graph.OpRMSNorm, graph.Attrs{Eps: eps}, name, x)
}

// scaled computes norm(x)·(1+scale).
func (s stream) scaled(b *layers.Builder, name string, x, scale layers.Val) layers.Val {
	return b.Like(graph.OpModulate, graph.Attrs{}, name, norm(b, name+".norm", x), scale, s.zeros)
}

// unbiased builds a linear without a bias.
func unbiased(b *layers.Builder, name, weights string, n, k int64, x layers.Val) layers.Val {
	b.Unbiased = true
	defer func() { b.Unbiased = false }()
	return b.Linear(name, weights, n, k, x)
}

// heads computes a stream's normalised queries, normalised keys and values.
func (p parts) heads(b *layers.Builder, s stream, weights string) [3]layers.Val {
	d, of, weights := graph.Int(p.Hidden), s.name+".", weights+"attn."
	qkv := unbiased(b, of+"qkv", weights+"qkv_"+s.name, 3*p.Hidden, s.width, s.scaled(b, of+"in", s.x, s.mod[0]))
	cut := b.Split(qkv, 2, []string{of + "q_flat", of + "k_flat", of + "v_flat"}, d, d, d)
	in := func(name string, x layers.Val) layers.Val {
		return b.Reshape(of+name, layers.Shape(graph.D("B"), s.tokens, graph.Int(p.Heads), graph.Int(p.headSize())), x)
	}
	return [3]layers.Val{
		b.RMSNorm(of+"q", weights+"q_norm_"+s.name+".weight", headEps, p.headSize(), in("q_raw", cut[0])),
		b.RMSNorm(of+"k", weights+"k_norm_"+s.name+".weight", headEps, p.headSize(), in("k_raw", cut[1])),
		in("v", cut[2]),
	}
}

// after adds the attention's result and the feed-forward layer to a stream. Each of the two lies between two
// norms.
func (p parts) after(b *layers.Builder, s stream, weights string, found layers.Val) layers.Val {
	gated := func(name string, x, gate, y layers.Val) layers.Val {
		return b.Like(graph.OpGatedAdd, graph.Attrs{}, name, x, b.Like(graph.OpTanh, graph.Attrs{}, name+".gate", gate), norm(b, name+".norm", y))
	}
	x := gated(s.name+".attended", s.x, s.mod[1], b.Linear(s.name+".proj", weights+"attn.proj_"+s.name, s.width, p.Hidden, found))
	wide, mlp := inner(s.width), weights+"mlp_"+s.name+"."
	h := unbiased(b, s.name+".w1", mlp+"w1", 2*wide, s.width, s.scaled(b, s.name+".mlp.in", x, s.mod[2]))
	half := b.Split(h, 2, []string{s.name + ".mlp.gate", s.name + ".mlp.up"}, graph.Int(wide), graph.Int(wide))
	h = b.Like(graph.OpMul, graph.Attrs{}, s.name+".mlp", b.Like(graph.OpSiLU, graph.Attrs{}, s.name+".mlp.silu", half[0]), half[1])
	return gated(s.name+".next", x, s.mod[3], unbiased(b, s.name+".w2", mlp+"w2", s.width, wide, h))
}

// tail projects the video back to the latent. The linear's features are ordered by row, column and channel. The
// model predicts image minus noise, so the result is negated.
func (p parts) tail() graph.Graph {
	b := &layers.Builder{}
	video, vec := b.Input(p.video), b.Input(p.vec)
	mod := b.Modulation("final_layer.mod", "final_layer.mod", p.Hidden, vec, "shift", "scale")
	const cells = patch * patch
	out := b.Linear("final_layer", "final_layer.linear", cells*p.Channels, p.Hidden, b.Modulated("final_layer.in", video, mod[1], mod[0]))
	b.Tap("final_layer", graph.TapAsIs, out)

	n, tokens, c := graph.D("B"), graph.D("S_img"), graph.Int(p.Channels)
	out = b.Reshape("out.cells", layers.Shape(n, tokens, graph.Int(cells), c), out)
	out = b.Node(graph.OpTranspose, graph.Attrs{Perm: []int{0, 1, 3, 2}}, "out.channels", graph.Compute, layers.Shape(n, tokens, c, graph.Int(cells)), out)
	out = b.Frames("out.reversed", patch, p.x.Shape, b.Reshape("out.features", layers.Shape(n, tokens, graph.Int(cells*p.Channels)), out))
	b.Output(b.Cast("out", graph.F32, b.Like(graph.OpScale, graph.Attrs{Factor: -1}, "out.compute", out)))
	return b.Graph
}

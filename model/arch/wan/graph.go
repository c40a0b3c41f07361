// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package wan

import (
	"fmt"
	"math"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/layers"
	"github.com/distorch/distorch/model/graph"
)

// Model holds the hyper-parameters of a WAN transformer (Wan-Video/Wan2.1 wan/modules/model.py, ComfyUI
// comfy/ldm/wan/model.py). It has one stream with the patches of the latent's frames. Each block runs
// self-attention, then cross-attention to the text.
//
// Every forward takes x [B,Channels,T,h,w] and timestep [B], or [B,T] for the 5B model. The conditioning is
// context [B,S_txt,Context] and, depending on the model:
//   - concat [B,Concat,T,h,w] and clip_fea [B,ImageRows,Image], from images.
//   - reference_latent [B,Reference,h,w], a frame before the video's frames.
//   - time_dim_concat [B,Channels,E,h,w], frames after the video's frames.
//   - camera_conditions [B,Camera,T,height,width], a camera path.
//   - vace_context [B,N,Control,T,h,w] and vace_strength [N], control videos.
type Model struct {
	Channels  int64 `json:"channels"`        // of the latent
	Concat    int64 `json:"concat_channels"` // additional input channels
	Hidden    int64 `json:"hidden"`          // D
	Heads     int64 `json:"heads"`           //
	MLP       int64 `json:"mlp"`             // width of the feed-forward layers
	Context   int64 `json:"context"`         // width of the text features
	Blocks    int64 `json:"blocks"`          //
	Image     int64 `json:"image"`           // width of the image features, or 0 if the model takes none
	ImageRows int64 `json:"image_rows"`      // rows of features: of one image, or of two with learned positions
	Positions bool  `json:"image_positions"`
	Reference int64 `json:"reference_channels"` // channels of a reference latent, or 0
	Camera    int64 `json:"camera_channels"`    // channels of a camera path, or 0
	Control   int64 `json:"control_channels"`   // channels of a control video, or 0
	Controls  int64 `json:"control_blocks"`     // blocks for control videos, spread evenly over Blocks
	// Causal is set if x is one chunk of a video, which also attends to the cached keys and values of earlier
	// chunks (ComfyUI comfy/ldm/wan/ar_model.py). Every forward then has a state header, and the batch is 1.
	Causal bool `json:"causal,omitempty"`
}

const (
	patch    = 2
	frames   = 4 // video frames per latent frame
	theta    = 10000
	sinusoid = 256 // width of a timestep's embedding
	eps      = 1e-6
	epsImage = 1e-5 // of the norms of an image's features
)

// Arch returns "wan".
func (f Model) Arch() string { return name }

func (f Model) headSize() int64 { return f.Hidden / f.Heads }

func (f Model) pixels() int64 {
	if f.Channels == channels5B {
		return 16
	}
	return 8
}

// framewise reports whether each latent frame has its own timestep. A supplied frame has timestep 0.
func (f Model) framewise() bool { return f.Channels == channels5B }

// parts holds the values and constants that the graphs of one model share. x [B,S,D] consists of rows ranges of
// each tokens. Every range has its own timestep and modulation row.
type parts struct {
	Model
	rows, each graph.Expr

	x, timestep, context, concat, image  graph.Value
	reference, behind, path, video, much graph.Value // inputs of some variants
	stream, time, mod, txt, img          graph.Value
	control, strength                    graph.Value // embedded control videos and their strengths
	cos, sin, freqs, first               graph.Constant
}

func (f Model) shared() parts {
	b, d, tokens, t := graph.D("B"), graph.Int(f.Hidden), graph.D("S"), graph.D("T")
	h, w := f.sides()
	cells := layers.Shape(f.frames(), graph.D("H2"), graph.D("W2"))
	third := f.headSize() / 6 * 2
	rope := func(name string, r graph.Recipe) graph.Constant {
		return graph.Constant{
			Name: name, Recipe: r, Theta: theta, Axes: []int64{f.headSize() - 2*third, third, third},
			Shape: layers.Shape(tokens, graph.Int(f.headSize()/2)), Positions: []graph.Positions{{Grid: cells, Axes: []int{0, 1, 2}}},
		}
	}
	p := parts{Model: f, rows: b, each: tokens, timestep: layers.ModelInput("timestep", b)}
	if f.framewise() {
		p.rows, p.each, p.timestep = graph.Product(b, f.frames()), graph.Product(cells[1:]...), layers.ModelInput("timestep", b, t)
	}
	p.x = layers.ModelInput("x", b, graph.Int(f.Channels), t, h, w)
	p.context = layers.ModelInput("context", b, graph.D("S_txt"), graph.Int(f.Context))
	p.concat = layers.ModelInput("concat", b, graph.Int(f.Concat), t, h, w)
	p.image = layers.ModelInput("clip_fea", b, graph.Int(f.ImageRows), graph.Int(f.Image))
	p.reference = layers.ModelInput("reference_latent", graph.Product(b, graph.D("R")), graph.Int(f.Reference), h, w)
	p.behind = layers.ModelInput("time_dim_concat", b, graph.Int(f.Channels), graph.D("E"), h, w)
	p.path = layers.ModelInput("camera_conditions", graph.Product(b, graph.D("P")), graph.Int(f.Camera), t, graph.Product(h, graph.Int(f.pixels())), graph.Product(w, graph.Int(f.pixels())))
	p.video = layers.ModelInput("vace_context", b, graph.D("N"), graph.Int(f.Control), t, h, w)
	p.much = layers.ModelInput("vace_strength", graph.D("N"))
	p.control, p.strength = layers.Inner("control", b, graph.Product(graph.D("N"), tokens), d), layers.Inner("strength", graph.D("N"))
	p.stream, p.time, p.mod = layers.Inner("stream", b, tokens, d), layers.Inner("time", p.rows, d), layers.Inner("mod", p.rows, graph.Int(6*f.Hidden))
	p.txt, p.img = layers.Inner("txt", b, graph.D("S_txt"), d), layers.Inner("img", b, graph.Int(f.ImageRows), d)
	p.cos, p.sin = rope("rope.cos", graph.RopeCos), rope("rope.sin", graph.RopeSin)
	p.freqs = graph.Constant{Name: "time.freqs", Recipe: graph.Literal, Values: frequencies(), Shape: layers.Shape(graph.Int(sinusoid / 2))}
	one := layers.Shape(graph.Int(1))
	p.first = graph.Constant{Name: "first", Recipe: graph.Numbers, Shape: one, Positions: []graph.Positions{{Grid: one, Axes: []int{-1}}}}
	return p
}

// Build returns the model's computation graph.
func (f Model) Build(o arch.Options) *graph.Model {
	if o.ImageRows > 0 && f.Image > 0 {
		f.ImageRows = o.ImageRows
	}
	p := f.shared()
	m := &graph.Model{
		Arch:      name,
		Dims:      f.dims(),
		Inputs:    []graph.Value{p.x, p.timestep, p.context},
		Output:    graph.Value{Name: "out", Shape: p.x.Shape, Kind: graph.F32},
		Constants: []graph.Constant{p.cos, p.sin, p.freqs, p.first},
		Travel:    []graph.Value{p.time, p.mod, p.txt},
		Head:      p.head(),
		Runs:      p.runs(),
		Tail:      p.tail(),
	}
	if f.Concat > 0 {
		m.Inputs = append(m.Inputs, p.concat)
	}
	if f.Image > 0 {
		m.Inputs, m.Travel = append(m.Inputs, p.image), append(m.Travel, p.img)
	}
	if f.Reference > 0 {
		m.Inputs = append(m.Inputs, p.reference)
	}
	if f.appended() {
		m.Inputs = append(m.Inputs, p.behind)
	}
	if f.Camera > 0 {
		m.Inputs, m.Constants = append(m.Inputs, p.path), append(m.Constants, p.border()...)
	}
	if f.Control > 0 {
		m.Inputs, m.Travel = append(m.Inputs, p.video, p.much), append(m.Travel, p.strength)
	}
	if f.Causal {
		p.addOffsets(m)
	}
	return layers.Finish(m)
}

// head computes the stream, the embedded time, the blocks' shared modulation, and the embedded text and image.
func (p parts) head() graph.Graph {
	b := &layers.Builder{}
	x, timestep, context := b.Input(p.x), b.Input(p.timestep), b.Input(p.context)
	freqs := b.Constant(p.freqs)
	d, channels := p.Hidden, p.Channels+p.Concat
	x = b.Cast("x.cast", graph.Compute, x)
	if p.Concat > 0 {
		x = b.Concat("x.all", 1, graph.Int(channels), x, b.Cast("concat.cast", graph.Compute, b.Input(p.concat)))
	}
	if p.appended() {
		all := graph.Sum(graph.D("T"), graph.D("E"))
		x = b.Concat("x.longer", 2, all, x, b.Cast("time_dim_concat.cast", graph.Compute, b.Input(p.behind)))
	}
	stream := b.Linear("patch_embedding", "patch_embedding", d, channels*patch*patch, p.patches(b, "x", x))
	showCells(b, "patch_embedding", stream)
	if p.Camera > 0 {
		stream = p.also(b, "filmed", stream, p.embedCamera(b), graph.D("P"))
	}
	if p.Reference > 0 {
		stream, timestep = p.withReference(b, stream, timestep)
	}
	stream = b.Reshape("stream", p.stream.Shape, stream)

	e := b.Node(graph.OpTimestepEmbedding, graph.Attrs{}, "sinusoid.f32", graph.F32, layers.Shape(p.rows, graph.Int(sinusoid)), b.Reshape("timestep.rows", layers.Shape(p.rows), timestep), freqs)
	time := p.between(b, graph.OpSiLU, "time", "time_embedding.0", "time_embedding.2", d, d, sinusoid, b.Cast("sinusoid", graph.Compute, e))
	b.Tap("time_embedding", graph.TapAsIs, time)
	mod := b.Linear("mod", "time_projection.1", 6*d, d, b.Like(graph.OpSiLU, graph.Attrs{}, "time.silu", time))
	b.Tap("time_projection", graph.TapAsIs, mod)
	txt := p.between(b, graph.OpGELUTanh, "txt", "text_embedding.0", "text_embedding.2", d, d, p.Context, b.Cast("context.cast", graph.Compute, context))
	b.Tap("text_embedding", graph.TapAsIs, txt)
	b.Output(stream)
	if p.Control > 0 {
		b.Output(p.embedControls(b))
	}
	b.Output(time, mod, txt)
	if p.Image > 0 {
		b.Output(p.embedImage(b))
	}
	if p.Control > 0 {
		b.Output(b.Cast("strength", graph.Compute, b.Input(p.much)))
	}
	return b.Graph
}

// patches splits x [n,c,t,h,w] into patches frame by frame, giving [n,t·H2·W2,4·c].
func (p parts) patches(b *layers.Builder, name string, x layers.Val) layers.Val {
	s := b.Graph.Values[x].Shape
	n, c, t, h, w := s[0], s[1], s[2], s[3], s[4]
	still, tokens := graph.Product(n, t), graph.Product(graph.D("H2"), graph.D("W2"))
	features := graph.Int(c.Value * patch * patch)
	x = b.Node(graph.OpTranspose, graph.Attrs{Perm: []int{0, 2, 1, 3, 4}}, name+".frames", graph.Compute, layers.Shape(n, t, c, h, w), x)
	x = b.Node(graph.OpPatchify, graph.Attrs{Patch: [2]int64{patch, patch}}, name+".patches", graph.Compute, layers.Shape(still, tokens, features), b.Reshape(name+".stills", layers.Shape(still, c, h, w), x))
	return b.Reshape(name+".tokens", layers.Shape(n, graph.Product(t, tokens), features), x)
}

// showCells taps tokens [n,S,D] with the channels first, as upstream's convolutions return them.
func showCells(b *layers.Builder, name string, tokens layers.Val) {
	s := b.Graph.Values[tokens].Shape
	b.Tap(name, graph.TapHeadsFirst, b.Reshape(name+".cells", layers.Shape(s[0], s[1], s[2], graph.Int(1)), tokens))
}

// between computes second(op(first(x))), with the widths in, mid and out.
func (p parts) between(b *layers.Builder, op graph.Op, name, first, second string, out, mid, in int64, x layers.Val) layers.Val {
	h := b.Linear(name+".first", first, mid, in, x)
	return b.Linear(name, second, out, mid, b.Like(op, graph.Attrs{}, name+".between", h))
}

// embedImage embeds the image features for cross-attention.
func (p parts) embedImage(b *layers.Builder) layers.Val {
	x := b.Cast("clip_fea.cast", graph.Compute, b.Input(p.image))
	if p.Positions {
		at := b.Table("img.positions", "img_emb.emb_pos", b.Constant(p.first), 1, p.ImageRows, p.Image)
		x = b.Like(graph.OpAdd, graph.Attrs{}, "img.placed", x, at)
	}
	x = b.LayerNorm("img.norm", "img_emb.proj.0", epsImage, p.Image, x)
	x = p.between(b, graph.OpGELU, "img.wide", "img_emb.proj.1", "img_emb.proj.3", p.Hidden, p.Image, p.Image, x)
	x = b.LayerNorm("img", "img_emb.proj.4", epsImage, p.Hidden, x)
	b.Tap("img_emb", graph.TapAsIs, x)
	return x
}

// timed reshapes x [B,S,D] into one batch element per timestep.
func (p parts) timed(b *layers.Builder, name string, x layers.Val) layers.Val {
	if !p.framewise() {
		return x
	}
	return b.Reshape(name, layers.Shape(p.rows, p.each, graph.Int(p.Hidden)), x)
}

// joined is the inverse of timed.
func (p parts) joined(b *layers.Builder, name string, x layers.Val) layers.Val {
	if !p.framewise() {
		return x
	}
	return b.Reshape(name, p.stream.Shape, x)
}

// runs returns the runs of blocks. There is one unless the model takes control videos.
func (p parts) runs() []graph.Run {
	if p.Control > 0 {
		return p.controlled()
	}
	if p.Causal {
		return []graph.Run{p.causalRun()}
	}
	b := &layers.Builder{}
	x := b.Input(p.stream)
	b.Output(p.block(b, 0, x, p.view(b)))
	return []graph.Run{{Name: "blocks", Count: p.Blocks, Block: b.Graph, State: []graph.Value{p.stream}}}
}

func (p parts) modulated(b *layers.Builder, name string, x, scale, shift layers.Val) layers.Val {
	return p.joined(b, name+".all", b.Modulated(name, p.timed(b, name+".timed", x), scale, shift))
}

// gated computes x + gate·y.
func (p parts) gated(b *layers.Builder, name string, x, gate, y layers.Val) layers.Val {
	out := b.Like(graph.OpGatedAdd, graph.Attrs{Fused: true}, name, p.timed(b, name+".x", x), gate, p.timed(b, name+".y", y))
	return p.joined(b, name+".all", out)
}

// view holds a block's inputs other than x.
type view struct{ mod, txt, img, cos, sin, first layers.Val }

func (p parts) view(b *layers.Builder) view {
	v := view{mod: b.Input(p.mod), txt: b.Input(p.txt), cos: b.Constant(p.cos), sin: b.Constant(p.sin), first: b.Constant(p.first)}
	if p.Image > 0 {
		v.img = b.Input(p.img)
	}
	return v
}

// nth returns the template for the block number i+more in a weight's name.
func nth(more int64) string {
	if more == 0 {
		return "{i}"
	}
	return fmt.Sprintf("{i+%d}", more)
}

// block builds the checkpoint's block i+more, where i counts within the run.
func (p parts) block(b *layers.Builder, more int64, x layers.Val, v view) layers.Val {
	x = p.layer(b, "blocks."+nth(more)+".", x, v)
	b.Tap("block."+nth(more), graph.TapAsIs, x)
	return x
}

// layer builds a block whose weight names start with weights. x is the stream, or n videos [B,n·S,D] that do not
// attend to each other.
func (p parts) layer(b *layers.Builder, weights string, x layers.Val, v view) layers.Val {
	table := b.Reshape("table.row", layers.Shape(graph.Int(1), graph.Int(6*p.Hidden)), b.Table("table", weights+"modulation", v.first, 1, 6, p.Hidden))
	m := b.Chunks("mod", p.Hidden, b.Like(graph.OpAdd, graph.Attrs{}, "mod.block", v.mod, table), "shift1", "scale1", "gate1", "shift2", "scale2", "gate2")

	self, of := weights+"self_attn.", b.Graph.Values[x].Shape
	y := p.modulated(b, "mod1", x, m[1], m[0])
	q, k, w := p.heads(b, "self.q", self+"q", self+"norm_q", y), p.heads(b, "self.k", self+"k", self+"norm_k", y), p.heads(b, "self.v", self+"v", "", y)
	found := b.Reshape("attn.all", of, p.attendSelf(b, q, k, w, v))
	x = p.gated(b, "attended", x, m[2], b.Linear("self.o", self+"o", p.Hidden, p.Hidden, found))

	cross := weights + "cross_attn."
	q = p.heads(b, "cross.q", cross+"q", cross+"norm_q", b.LayerNorm("norm3", weights+"norm3", eps, p.Hidden, x))
	found = p.crossAttend(b, "txt", cross, "", q, v.txt)
	if p.Image > 0 {
		found = b.Like(graph.OpAdd, graph.Attrs{}, "found", found, p.crossAttend(b, "img", cross, "_img", q, v.img))
	}
	x = b.Like(graph.OpAdd, graph.Attrs{}, "told", x, b.Linear("cross.o", cross+"o", p.Hidden, p.Hidden, found))

	h := p.between(b, graph.OpGELUTanh, "ffn", weights+"ffn.0", weights+"ffn.2", p.Hidden, p.MLP, p.Hidden, p.modulated(b, "mod2", x, m[4], m[3]))
	return p.gated(b, "out", x, m[5], h)
}

// attendSelf returns the self-attention of q, k and v, which are not rotated yet.
func (p parts) attendSelf(b *layers.Builder, q, k, v layers.Val, in view) layers.Val {
	if p.Causal {
		return p.attendCached(b, q, k, v, in.cos, in.sin)
	}
	return b.Attend(p.apart(b, "q", q), p.apart(b, "k", k), p.apart(b, "v", v), in.cos, in.sin)
}

// heads applies a linear to x and splits the result into heads. Unless norm is empty, it first normalises over all
// heads.
func (p parts) heads(b *layers.Builder, name, weight, norm string, x layers.Val) layers.Val {
	s := b.Graph.Values[x].Shape
	h := b.Linear(name+".flat", weight, p.Hidden, p.Hidden, x)
	if norm != "" {
		h = b.RMSNorm(name+".norm", norm+".weight", eps, p.Hidden, h)
	}
	return b.Reshape(name, layers.Shape(s[0], s[1], graph.Int(p.Heads), graph.Int(p.headSize())), h)
}

// apart moves each control video into its own batch element.
func (p parts) apart(b *layers.Builder, name string, heads layers.Val) layers.Val {
	s := b.Graph.Values[heads].Shape
	if p.Control == 0 {
		return heads
	}
	return b.Reshape(name+".apart", layers.Shape(graph.Product(s[0], graph.CeilDiv(s[1], graph.D("S"))), graph.D("S"), s[2], s[3]), heads)
}

// crossAttend builds cross-attention from q to the text or the image. ending is the suffix of the weights' names.
func (p parts) crossAttend(b *layers.Builder, name, weights, ending string, q, at layers.Val) layers.Val {
	k, v := p.heads(b, name+".k", weights+"k"+ending, weights+"norm_k"+ending, at), p.heads(b, name+".v", weights+"v"+ending, "", at)
	o := b.Like(graph.OpAttention, graph.Attrs{Scale: 1 / math.Sqrt(float64(p.headSize()))}, name+".heads", q, k, v)
	s := b.Graph.Values[q].Shape
	return b.Reshape(name+".found", layers.Shape(s[0], s[1], graph.Int(p.Hidden)), o)
}

// tail projects the stream back to the latent. The last linear's features are ordered by row, column and channel.
func (p parts) tail() graph.Graph {
	b := &layers.Builder{}
	x, time, first := b.Input(p.stream), b.Input(p.time), b.Constant(p.first)
	d, n, t, h, w, c := p.Hidden, graph.D("B"), graph.D("T"), p.x.Shape[3], p.x.Shape[4], graph.Int(p.Channels)
	table := b.Chunks("table", d, b.Reshape("table.row", layers.Shape(graph.Int(1), graph.Int(2*d)), b.Table("table.rows", "head.modulation", first, 1, 2, d)), "shift", "scale")
	shift := b.Like(graph.OpAdd, graph.Attrs{}, "shift", time, table[0])
	scale := b.Like(graph.OpAdd, graph.Attrs{}, "scale", time, table[1])
	const cells = patch * patch
	out := b.Linear("head", "head.head", cells*p.Channels, d, p.modulated(b, "mod", x, scale, shift))
	b.Tap("head", graph.TapAsIs, out)
	out = p.ofVideo(b, out)

	still, tokens := graph.Product(n, t), graph.Product(graph.D("H2"), graph.D("W2"))
	out = b.Reshape("out.cells", layers.Shape(still, tokens, graph.Int(cells), c), out)
	out = b.Node(graph.OpTranspose, graph.Attrs{Perm: []int{0, 1, 3, 2}}, "out.channels", graph.Compute, layers.Shape(still, tokens, c, graph.Int(cells)), out)
	out = b.Reshape("out.patches", layers.Shape(still, tokens, graph.Int(cells*p.Channels)), out)
	out = b.Node(graph.OpUnpatchify, graph.Attrs{Patch: [2]int64{patch, patch}}, "out.stills", graph.Compute, layers.Shape(still, c, h, w), out)
	out = b.Reshape("out.frames", layers.Shape(n, t, c, h, w), out)
	out = b.Node(graph.OpTranspose, graph.Attrs{Perm: []int{0, 2, 1, 3, 4}}, "out.compute", graph.Compute, p.x.Shape, out)
	b.Output(b.Cast("out", graph.F32, out))
	return b.Graph
}

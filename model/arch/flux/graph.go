// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package flux

import (
	"fmt"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/layers"
	"github.com/distorch/distorch/model/graph"
)

// Model holds the hyper-parameters of a FLUX.1 transformer (BFL src/flux, ComfyUI comfy/ldm/flux). Double blocks
// process the image and text streams, then single blocks process their concatenation.
//
// Every forward takes x [B,Channels,h,w] and timestep [B]. The conditioning is context [B,S_txt,Context], y
// [B,Vector], guidance [B] if the model uses it, and the following. All are f32.
//   - concat [B,Concat,h,w], for models with more input than output channels. It follows x on the channel axis.
//     For Fill it is the image's latent and the mask, and for Control the control latent.
//   - ref.0 … ref.3 [B,Channels,h_k,w_k], for models without concat. These reference latents are positioned by the
//     parameter ref_method (RefOffset, RefIndex, RefUXO).
//   - attention_mask [B,S,S], if the parameter attention_mask is 1. It is added to the scores of the joint
//     sequence of text, image and reference tokens. It passes from stage to stage with the state, in the compute
//     dtype.
//
// References and the mask are empty and cost nothing unless a request has them.
type Model struct {
	Channels int64   `json:"channels"`       // of x and of the output latent
	Concat   int64   `json:"concat"`         // additional input channels
	Hidden   int64   `json:"hidden"`         // D
	Heads    int64   `json:"heads"`          //
	MLP      int64   `json:"mlp"`            // width of the feed-forward layers
	Context  int64   `json:"context"`        // width of the text features
	Vector   int64   `json:"vector"`         // width of the pooled text vector
	Double   int64   `json:"double_blocks"`  //
	Single   int64   `json:"single_blocks"`  //
	Axes     []int64 `json:"axes_dim"`       // RoPE dimensions of index, row, column; they add up to the head size
	Guidance bool    `json:"guidance_embed"` // has guidance_in: true for dev, false for schnell
}

const (
	patch        = 2
	theta        = 10000
	timeScale    = 1000
	pixels       = 8               // pixels per latent cell in each direction
	maskChannels = pixels * pixels // channels of Fill's mask, one for each pixel of a cell
)

// Refs is the maximum number of reference latents in a request.
const Refs = 4

// The values of the parameter ref_method (ComfyUI's ref_latents_method), which positions reference latents.
const (
	RefOffset = iota // index 1, beside or below the earlier references
	RefIndex         // index 1, 2, …, from row and column 0
	RefUXO           // index 0, diagonally after the image and the earlier references ("uno")
)

// Arch returns "flux".
func (f Model) Arch() string { return name }

// headSize returns the width of one attention head.
func (f Model) headSize() int64 { return f.Hidden / f.Heads }

// parts holds the values and constants that the graphs of one model share.
type parts struct {
	Model
	x, timestep, guidance, context, y, concat graph.Value
	refs                                      []graph.Value
	given, mask                               graph.Value // the attention mask as an input, and in the compute dtype
	img, txt, joint, vec                      graph.Value
	cos, sin, freqs                           graph.Constant
	fused                                     bool // gate·y is not rounded before it is added
}

func (f Model) shared() parts {
	b, d := graph.D("B"), graph.Int(f.Hidden)
	rope := func(name string, r graph.Recipe) graph.Constant {
		return graph.Constant{
			Name: name, Recipe: r, Theta: theta, Axes: f.Axes, RoundPositions: true,
			Shape: layers.Shape(graph.D("S"), graph.Int(f.headSize()/2)),
			Positions: append([]graph.Positions{
				{Grid: layers.Shape(graph.D("S_txt")), Axes: []int{-1, -1, -1}},
				{Grid: layers.Shape(graph.D("H2"), graph.D("W2")), Axes: []int{-1, 0, 1}},
			}, refPositions(f.references())...),
		}
	}
	joined := layers.Shape(graph.Product(b, graph.D("mask")), graph.D("S"), graph.D("S"))
	var refs []graph.Value
	for k := range f.references() {
		refs = append(refs, graph.Value{Name: fmt.Sprintf("ref.%d", k), Shape: layers.Shape(b, graph.Int(f.Channels), layers.RefDim(k, "h"), layers.RefDim(k, "w")), Kind: graph.F32})
	}
	return parts{
		Model:    f,
		refs:     refs,
		concat:   graph.Value{Name: "concat", Shape: layers.Shape(b, graph.Int(f.Concat), graph.D("h"), graph.D("w")), Kind: graph.F32},
		given:    graph.Value{Name: "attention_mask", Shape: joined, Kind: graph.F32},
		mask:     graph.Value{Name: "mask", Shape: joined, Kind: graph.Compute},
		x:        graph.Value{Name: "x", Shape: layers.Shape(b, graph.Int(f.Channels), graph.D("h"), graph.D("w")), Kind: graph.F32},
		timestep: graph.Value{Name: "timestep", Shape: layers.Shape(b), Kind: graph.F32},
		guidance: graph.Value{Name: "guidance", Shape: layers.Shape(b), Kind: graph.F32},
		context:  graph.Value{Name: "context", Shape: layers.Shape(b, graph.D("S_txt"), graph.Int(f.Context)), Kind: graph.F32},
		y:        graph.Value{Name: "y", Shape: layers.Shape(b, graph.Int(f.Vector)), Kind: graph.F32},
		img:      graph.Value{Name: "img", Shape: layers.Shape(b, graph.D("S_img"), d), Kind: graph.Compute},
		txt:      graph.Value{Name: "txt", Shape: layers.Shape(b, graph.D("S_txt"), d), Kind: graph.Compute},
		joint:    graph.Value{Name: "joint", Shape: layers.Shape(b, graph.D("S"), d), Kind: graph.Compute},
		vec:      graph.Value{Name: "vec", Shape: layers.Shape(b, d), Kind: graph.Compute},
		cos:      rope("rope.cos", graph.RopeCos),
		sin:      rope("rope.sin", graph.RopeSin),
		freqs:    layers.Frequencies(),
	}
}

// Build returns the model's computation graph.
func (f Model) Build(o arch.Options) *graph.Model {
	p := f.shared()
	guidance := f.Guidance && !o.OmitGuidance
	inputs := []graph.Value{p.x, p.timestep, p.context, p.y}
	if guidance {
		inputs = append(inputs, p.guidance)
	}
	if f.Concat > 0 {
		inputs = append(inputs, p.concat)
	}
	inputs = append(append(inputs, p.refs...), p.given)
	return layers.Finish(&graph.Model{
		Arch:      f.Arch(),
		Dims:      dims(f.references()),
		Inputs:    inputs,
		Output:    graph.Value{Name: "out", Shape: p.x.Shape, Kind: graph.F32},
		Constants: []graph.Constant{p.cos, p.sin, p.freqs},
		Travel:    []graph.Value{p.vec, p.mask},
		Head:      p.head(guidance),
		Runs: []graph.Run{
			{Name: "double_blocks", Count: f.Double, Block: p.doubleBlock(), State: []graph.Value{p.img, p.txt}},
			{Name: "single_blocks", Count: f.Single, Entry: p.join(), Block: p.singleBlock(), State: []graph.Value{p.joint}},
		},
		Tail: p.tail(),
	})
}

// head computes img, txt and vec. The timestep stays float32 until after its sinusoid. Every other input is cast
// first, and guidance is cast before it is scaled.
func (p parts) head(guidance bool) graph.Graph {
	b := &layers.Builder{}
	x, timestep, context, y := b.Input(p.x), b.Input(p.timestep), b.Input(p.context), b.Input(p.y)
	var g layers.Val
	if guidance {
		g = b.Input(p.guidance)
	}
	freqs := b.Constant(p.freqs)
	d := p.Hidden

	img := b.Linear("img", "img_in", d, (p.Channels+p.Concat)*patch*patch, p.tokens(b, x))
	b.Tap("img_in", graph.TapAsIs, img)
	txt := b.Linear("txt", "txt_in", d, p.Context, b.Cast("context.cast", graph.Compute, context))
	b.Tap("txt_in", graph.TapAsIs, txt)

	vec := b.EmbedNumber("time_in", d, b.Sinusoid("time_embedding", timeScale, timestep, freqs))
	if guidance {
		e := b.Sinusoid("guidance_embedding", timeScale, b.Cast("guidance.cast", graph.Compute, g), freqs)
		vec = b.Like(graph.OpAdd, graph.Attrs{}, "vec.guided", vec, b.EmbedNumber("guidance_in", d, e))
	}
	pooled := b.Embed("vector_in", p.Vector, d, b.Cast("y.cast", graph.Compute, y))
	vec = b.Like(graph.OpAdd, graph.Attrs{}, "vec", vec, pooled)
	b.Tap("vec", graph.TapAsIs, vec)
	mask := b.Cast("mask", graph.Compute, b.Input(p.given))
	b.Output(img, txt, vec, mask)
	return b.Graph
}

// tokens returns the patches of x with its concat channels, followed by the patches of the references. Each
// reference is padded separately.
func (p parts) tokens(b *layers.Builder, x layers.Val) layers.Val {
	channels := p.Channels + p.Concat
	patches := func(name string, n graph.Expr, x layers.Val) layers.Val {
		return b.Node(graph.OpPatchify, graph.Attrs{Patch: [2]int64{patch, patch}}, name, graph.Compute,
			layers.Shape(graph.D("B"), n, graph.Int(channels*patch*patch)), x)
	}
	x = b.Cast("x.cast", graph.Compute, x)
	if p.Concat > 0 {
		x = b.Concat("x.all", 1, graph.Int(channels), x, b.Cast("concat.cast", graph.Compute, b.Input(p.concat)))
	}
	if len(p.refs) == 0 {
		return patches("tokens", graph.D("S_img"), x)
	}
	all := []layers.Val{patches("x.tokens", graph.D("S_x"), x)}
	for k, r := range p.refs {
		ref := b.Cast(r.Name+".cast", graph.Compute, b.Input(r))
		all = append(all, patches(r.Name+".tokens", layers.RefTokens(k), ref))
	}
	return b.Concat("tokens", 1, graph.D("S_img"), all...)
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
	b := &layers.Builder{}
	img, txt, vec, mask := b.Input(p.img), b.Input(p.txt), b.Input(p.vec), b.Input(p.mask)
	cos, sin := b.Constant(p.cos), b.Constant(p.sin)
	b.Tap("rope", graph.TapRotation, cos, sin)
	silu := b.Like(graph.OpSiLU, graph.Attrs{}, "vec.silu", vec)
	b.Output(p.bothStreams(b, img, txt, cos, sin, mask, func(stream string) []layers.Val {
		return b.Modulation(stream+"_mod", "double_blocks.{i}."+stream+"_mod.lin", p.Hidden, silu, doubleChunks()...)
	})...)
	return b.Graph
}

// doubleChunks names the parts of a stream's modulation in a double block.
func doubleChunks() []string {
	return []string{"shift1", "scale1", "gate1", "shift2", "scale2", "gate2"}
}

// bothStreams builds a double block with the modulations from mod. It returns the new img and txt.
func (p parts) bothStreams(b *layers.Builder, img, txt, cos, sin, mask layers.Val, mod func(stream string) []layers.Val) []layers.Val {
	streams := []*stream{{name: "txt", tokens: graph.D("S_txt"), x: txt}, {name: "img", tokens: graph.D("S_img"), x: img}}
	for _, s := range streams {
		weights := "double_blocks.{i}." + s.name
		s.mod = mod(s.name)
		a := b.Modulated(s.name+"_mod1", s.x, s.mod[1], s.mod[0])
		qkv := b.Linear(s.name+"_attn.qkv", weights+"_attn.qkv", 3*p.Hidden, p.Hidden, a)
		s.q, s.k, s.v, _ = b.Heads(s.name+"_attn", weights+"_attn.norm", p.Heads, p.headSize(), qkv, 0)
		if s.name == "img" {
			b.Tap("double.{i}.img_attn.qkv", graph.TapAsIs, qkv)
			b.Tap("double.{i}.img_attn.q", graph.TapHeadsFirst, s.q)
			b.Tap("double.{i}.img_attn.k", graph.TapHeadsFirst, s.k)
		}
	}
	t, i := streams[0], streams[1]
	all := graph.D("S")
	q := b.Concat("q", 1, all, t.q, i.q)
	k := b.Concat("k", 1, all, t.k, i.k)
	v := b.Concat("v", 1, all, t.v, i.v)
	o := b.Split(b.Attend(q, k, v, cos, sin, mask), 1, []string{"txt_attn.attn", "img_attn.attn"}, t.tokens, i.tokens)
	b.Tap("double.{i}.img_attn.attn", graph.TapAsIs, o[1])
	txtOut := p.feedForward(b, t, o[0])
	imgOut := p.feedForward(b, i, o[1])
	b.Tap("double.{i}.img", graph.TapAsIs, imgOut)
	b.Tap("double.{i}.txt", graph.TapAsIs, txtOut)
	return []layers.Val{imgOut, txtOut}
}

// feedForward is the second half of a double block for one stream:
// x += gate1·proj(attn); x += gate2·mlp2(gelu(mlp0(LN(x)(1+scale2)+shift2))).
func (p parts) feedForward(b *layers.Builder, s *stream, attn layers.Val) layers.Val {
	weights := "double_blocks.{i}." + s.name
	y := b.Linear(s.name+"_attn.proj", weights+"_attn.proj", p.Hidden, p.Hidden, attn)
	x := b.Like(graph.OpGatedAdd, graph.Attrs{Fused: p.fused}, s.name+".attended", s.x, s.mod[2], y)
	h := b.Modulated(s.name+"_mod2", x, s.mod[4], s.mod[3])
	h = b.Linear(s.name+"_mlp.0", weights+"_mlp.0", p.MLP, p.Hidden, h)
	h = b.Like(graph.OpGELUTanh, graph.Attrs{}, s.name+"_mlp.1", h)
	h = b.Linear(s.name+"_mlp.2", weights+"_mlp.2", p.Hidden, p.MLP, h)
	return b.Like(graph.OpGatedAdd, graph.Attrs{Fused: p.fused}, s.name+".out", x, s.mod[5], h)
}

// join makes the single blocks' stream: text first.
func (p parts) join() *graph.Graph {
	b := &layers.Builder{}
	img, txt := b.Input(p.img), b.Input(p.txt)
	b.Output(b.Concat("joint", 1, graph.D("S"), txt, img))
	return &b.Graph
}

func (p parts) singleBlock() graph.Graph {
	b := &layers.Builder{}
	x, vec, mask := b.Input(p.joint), b.Input(p.vec), b.Input(p.mask)
	cos, sin := b.Constant(p.cos), b.Constant(p.sin)
	silu := b.Like(graph.OpSiLU, graph.Attrs{}, "vec.silu", vec)
	mod := b.Modulation("modulation", "single_blocks.{i}.modulation.lin", p.Hidden, silu, singleChunks()...)
	b.Output(p.oneStream(b, x, cos, sin, mask, mod))
	return b.Graph
}

// singleChunks names the parts of a single block's modulation.
func singleChunks() []string { return []string{"shift", "scale", "gate"} }

// oneStream builds a single block with the modulation mod.
func (p parts) oneStream(b *layers.Builder, x, cos, sin, mask layers.Val, mod []layers.Val) layers.Val {
	const weights = "single_blocks.{i}."
	u := b.Linear("linear1", weights+"linear1", 3*p.Hidden+p.MLP, p.Hidden, b.Modulated("joint_mod", x, mod[1], mod[0]))
	b.Tap("single.{i}.inner.linear1", graph.TapAsIs, u)
	q, k, v, mlp := b.Heads("attn", weights+"norm", p.Heads, p.headSize(), u, p.MLP)
	o := b.Attend(q, k, v, cos, sin, mask)
	mlp = b.Like(graph.OpGELUTanh, graph.Attrs{}, "mlp.gelu", mlp)
	both := b.Concat("linear2_in", 2, graph.Int(p.Hidden+p.MLP), o, mlp)
	b.Tap("single.{i}.inner.linear2_in", graph.TapAsIs, both)
	y := b.Linear("linear2", weights+"linear2", p.Hidden, p.Hidden+p.MLP, both)
	out := b.Like(graph.OpGatedAdd, graph.Attrs{Fused: p.fused}, "joint.out", x, mod[2], y)
	b.Tap("single.{i}", graph.TapAsIs, out)
	return out
}

// tail runs final_layer on the image tokens, drops the references' tokens and returns to the latent's shape.
func (p parts) tail() graph.Graph {
	b := &layers.Builder{}
	x, vec := b.Input(p.joint), b.Input(p.vec)
	img := p.ofImage(b, x)
	silu := b.Like(graph.OpSiLU, graph.Attrs{}, "vec.silu", vec)
	p.finish(b, img, b.Modulation("adaLN", "final_layer.adaLN_modulation.1", p.Hidden, silu, "shift", "scale"))
	return b.Graph
}

// ofImage returns the tokens of x that follow the text.
func (p parts) ofImage(b *layers.Builder, x layers.Val) layers.Val {
	return b.Split(x, 1, []string{"txt", "img"}, graph.D("S_txt"), graph.D("S_img"))[1]
}

// finish builds final_layer with the modulation mod, and the output.
func (p parts) finish(b *layers.Builder, img layers.Val, mod []layers.Val) {
	features := p.Channels * patch * patch
	tokens := b.Linear("final_layer", "final_layer.linear", features, p.Hidden, b.Modulated("img_mod", img, mod[1], mod[0]))
	b.Tap("final_layer", graph.TapAsIs, tokens)
	if len(p.refs) > 0 {
		names, extents := []string{"x.tokens"}, layers.Shape(graph.D("S_x"))
		for k, r := range p.refs {
			names, extents = append(names, r.Name), append(extents, layers.RefTokens(k))
		}
		tokens = b.Split(tokens, 1, names, extents...)[0]
	}
	out := b.Node(graph.OpUnpatchify, graph.Attrs{Patch: [2]int64{patch, patch}}, "out.compute", graph.Compute, p.x.Shape, tokens)
	b.Output(b.Cast("out", graph.F32, out))
}

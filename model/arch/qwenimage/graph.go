// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package qwenimage

import (
	"fmt"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/layers"
	"github.com/distorch/distorch/model/graph"
)

// Model holds the hyper-parameters of a Qwen-Image transformer (diffusers transformer_qwenimage.py, ComfyUI
// comfy/ldm/qwen_image). Its blocks have two streams with joint attention: the image with its references, and the
// text.
//
// Every forward takes x [B,Channels,1,h,w] and timestep [B]. The conditioning is context [B,S_txt,Context] and
// ref.0 … ref.3 [B,Channels,1,h_k,w_k]. The parameter ref_method positions the references. Absent references cost
// nothing.
type Model struct {
	Channels int64   `json:"channels"` // of the latent
	Hidden   int64   `json:"hidden"`   // D
	Heads    int64   `json:"heads"`    //
	MLP      int64   `json:"mlp"`      // width of the feed-forward layers
	Context  int64   `json:"context"`  // width of the text features
	Blocks   int64   `json:"blocks"`   //
	Axes     []int64 `json:"axes_dim"` // RoPE dimensions of index, row, column; they add up to the head size
	// CleanReferences is set if the model was trained with references at noise level 0 (Qwen-Image-Edit 2511).
	// That is then the default for requests.
	CleanReferences bool `json:"clean_references"`
}

const (
	patch     = 2
	theta     = 10000
	timeScale = 1000
	pixels    = 8 // pixels per latent cell in each direction
	refs      = 4 // maximum number of reference latents
	eps       = 1e-6
	embedding = 256 // width of a noise level's embedding
)

// ComfyUI's names of the methods that set the positions and noise level of reference latents.
const (
	byIndex  = "index"               // index 1, 2, …, each centred like the image
	byOffset = "offset"              // index 1, beside or below the earlier references
	clean    = "index_timestep_zero" // like byIndex, at noise level 0
	negative = "negative_index"      // like byIndex, with index -1, -2, …
)

// methods returns the methods, indexed by the parameter ref_method. The model's default comes first.
func (f Model) methods() []string {
	if f.CleanReferences {
		return []string{clean, byIndex, byOffset, negative}
	}
	return []string{byIndex, byOffset, clean, negative}
}

// choose returns an expression that evaluates to is for a request with the given method, and to other otherwise.
func (f Model) choose(method string, is, other graph.Expr) graph.Expr {
	word, at := graph.D("ref_method"), int64(0)
	for i, m := range f.methods() {
		if m == method {
			at = int64(i)
		}
	}
	if at == 0 {
		return graph.IfGreater(word, graph.Int(0), other, is)
	}
	return graph.IfGreater(word, graph.Int(at), other, graph.IfGreater(word, graph.Int(at-1), is, other))
}

// Arch returns "qwen_image".
func (f Model) Arch() string { return name }

func (f Model) headSize() int64 { return f.Hidden / f.Heads }

// parts holds the values and constants that the graphs of one model share.
type parts struct {
	Model
	x, timestep, context graph.Value
	refs                 []graph.Value
	img, txt, vec        graph.Value
	cos, sin             graph.Constant
	freqs, one           graph.Constant // of the noise level's embedding
	// For each noise level: the number 0, the index of its request, and the factor that scales it.
	first, request, kept graph.Constant
}

// half returns n/2, rounded down.
func half(n graph.Expr) graph.Expr { return graph.Diff(n, graph.CeilDiv(n, graph.Int(2))) }

// positions returns the rotary positions of the text, the image and the references. The text starts after the
// image's far edge. Image and references are centred on 0.
func (f Model) positions() []graph.Positions {
	zero := graph.Int(0)
	high, wide := half(graph.D("H2")), half(graph.D("W2"))
	edge := graph.Max(high, wide)
	out := []graph.Positions{
		{Grid: layers.Shape(graph.D("S_txt")), Axes: []int{0, 0, 0}, Start: layers.Shape(edge, edge, edge)},
		{Grid: layers.Shape(graph.D("H2"), graph.D("W2")), Axes: []int{-1, 0, 1}, Minus: layers.Shape(zero, high, wide)},
	}
	for k := range refs {
		down, right := zero, zero
		if k > 0 {
			begins := func(name string) graph.Expr {
				return f.choose(byOffset, graph.CeilDiv(layers.RefDim(k, name), graph.Int(patch)), zero)
			}
			down, right = begins("down"), begins("right")
		}
		high, wide := layers.RefDim(k, "H2"), layers.RefDim(k, "W2")
		index := graph.Int(int64(k) + 1)
		out = append(out, graph.Positions{
			Grid: layers.Shape(high, wide), Axes: []int{-1, 0, 1},
			Start: layers.Shape(f.choose(byOffset, graph.Int(1), f.choose(negative, zero, index)), down, right),
			Minus: layers.Shape(f.choose(negative, index, zero), half(high), half(wide)),
		})
	}
	return out
}

func (f Model) shared() parts {
	b, d, tokens := graph.D("B"), graph.Int(f.Hidden), graph.D("S")
	rope := func(name string, r graph.Recipe) graph.Constant {
		return graph.Constant{Name: name, Recipe: r, Theta: theta, Axes: f.Axes, Shape: layers.Shape(tokens, graph.Int(f.headSize()/2)), Positions: f.positions()}
	}
	latent := func(name string, h, w graph.Expr) graph.Value {
		return layers.ModelInput(name, b, graph.Int(f.Channels), graph.Int(1), h, w)
	}
	n := layers.Shape(layers.Levels())
	p := parts{
		Model: f, x: latent("x", graph.D("h"), graph.D("w")), timestep: layers.ModelInput("timestep", b), context: layers.ModelInput("context", b, graph.D("S_txt"), graph.Int(f.Context)),
		img: layers.Inner("img", b, graph.D("S_img"), d), txt: layers.Inner("txt", b, graph.D("S_txt"), d), vec: layers.Inner("vec", layers.Levels(), d),
		cos: rope("rope.cos", graph.RopeCos), sin: rope("rope.sin", graph.RopeSin), freqs: layers.Frequencies(),
		one:   graph.Constant{Name: "one", Recipe: graph.Literal, Values: []float32{1}, Shape: layers.Shape(graph.Int(1))},
		first: graph.Constant{Name: "first", Recipe: graph.Numbers, Shape: n, Positions: []graph.Positions{{Grid: n, Axes: []int{-1}}}},
	}
	p.request, p.kept = layers.LevelConstants(f.choose(clean, graph.Int(0), graph.Int(1)))
	for k := range refs {
		p.refs = append(p.refs, latent(fmt.Sprintf("ref.%d", k), layers.RefDim(k, "h"), layers.RefDim(k, "w")))
	}
	return p
}

// dims returns the dimensions. H2 and W2 are the rows and columns of tokens. S_x counts the image's tokens, S_ref
// the references' and S_img both. refs is 1 if there are references.
func (f Model) dims() []graph.Dim {
	out := []graph.Dim{
		layers.Batch(), layers.TextTokens(),
		{Name: "h", Min: patch, Max: 1024, Request: "height", Unit: pixels},
		{Name: "w", Min: patch, Max: 1024, Request: "width", Unit: pixels},
		{Name: "ref_method", Max: int64(len(f.methods()) - 1), Request: "ref_method", Unit: 1, Choice: true},
	}
	var tokens []graph.Expr
	for k := range refs {
		tokens = append(tokens, layers.RefTokens(k))
	}
	out = append(append(out, layers.RefSizes(refs, patch, pixels)...), layers.RefOffsets(refs)...)
	return append(out,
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
		Dims:      f.dims(),
		Inputs:    append([]graph.Value{p.x, p.timestep, p.context}, p.refs...),
		Output:    graph.Value{Name: "out", Shape: p.x.Shape, Kind: graph.F32},
		Constants: []graph.Constant{p.cos, p.sin, p.freqs, p.one, p.first, p.request, p.kept},
		Travel:    []graph.Value{p.vec},
		Head:      p.head(),
		Runs:      []graph.Run{{Name: "transformer_blocks", Count: f.Blocks, Block: p.block(), State: []graph.Value{p.img, p.txt}}},
		Tail:      p.tail(),
	})
}

// head computes img, txt and vec. vec is silu of the embedded noise levels: the requests', followed by the
// references'.
func (p parts) head() graph.Graph {
	b := &layers.Builder{}
	x, timestep, context := b.Input(p.x), b.Input(p.timestep), b.Input(p.context)
	tokens := []layers.Val{b.ImagePatches(p.x.Name, patch, graph.D("S_x"), x)}
	for k, r := range p.refs {
		tokens = append(tokens, b.ImagePatches(r.Name, patch, layers.RefTokens(k), b.Input(r)))
	}
	img := b.Linear("img", "img_in", p.Hidden, p.Channels*patch*patch, b.Concat("tokens", 1, graph.D("S_img"), tokens...))
	b.Tap("img_in", graph.TapAsIs, img)
	text := b.RMSNorm("txt_norm", "txt_norm.weight", eps, p.Context, b.Cast("context.cast", graph.Compute, context))
	txt := b.Linear("txt", "txt_in", p.Hidden, p.Context, text)
	b.Tap("txt_in", graph.TapAsIs, txt)

	const weights = "time_text_embed.timestep_embedder."
	h := b.Linear("temb.0", weights+"linear_1", p.Hidden, embedding, p.sinusoid(b, timestep))
	temb := b.Linear("temb", weights+"linear_2", p.Hidden, p.Hidden, b.Like(graph.OpSiLU, graph.Attrs{}, "temb.silu", h))
	b.Tap("temb", graph.TapAsIs, b.Split(temb, 0, []string{"temb.x", "temb.ref"}, graph.D("B"), layers.RefLevels())[0])
	b.Output(img, txt, b.Like(graph.OpSiLU, graph.Attrs{}, "vec", temb))
	return b.Graph
}

// sinusoid embeds the noise levels v [B], followed by those of the references, as [levels,256]. It takes the
// cosines and sines of 1000·(v·f_k), whereas other families use (1000·v)·f_k. Both products are rounded.
func (p parts) sinusoid(b *layers.Builder, v layers.Val) layers.Val {
	n, bands := layers.Levels(), graph.Int(embedding/2)
	first, request, kept, freqs, one := b.Constant(p.first), b.Constant(p.request), b.Constant(p.kept), b.Constant(p.freqs), b.Constant(p.one)
	v = b.ExpandLevels(v, request, kept)
	table := b.Reshape("freqs.row", layers.Shape(graph.Int(1), bands), freqs)
	table = b.Node(graph.OpTake, graph.Attrs{}, "freqs.rows", graph.F32, layers.Shape(n, bands), first, table)
	angles := b.Like(graph.OpMul, graph.Attrs{}, "angles.unscaled", table, b.Reshape("levels.column", layers.Shape(n, graph.Int(1)), v))
	angles = b.Like(graph.OpScale, graph.Attrs{Factor: timeScale}, "angles", angles)
	all := graph.Product(n, bands)
	e := b.Node(graph.OpTimestepEmbedding, graph.Attrs{}, "embedding.pairs", graph.F32, layers.Shape(all, graph.Int(2)), b.Reshape("angles.flat", layers.Shape(all), angles), one)
	e = b.Reshape("embedding.bands", layers.Shape(n, bands, graph.Int(2)), e)
	e = b.Node(graph.OpTranspose, graph.Attrs{Perm: []int{0, 2, 1}}, "embedding.halves", graph.F32, layers.Shape(n, graph.Int(2), bands), e)
	return b.Cast("embedding", graph.Compute, b.Reshape("embedding.f32", layers.Shape(n, graph.Int(embedding)), e))
}

// stream is one stream of a block, with the names of its weights. It has one set of modulations for its own
// tokens, and the image stream has another for references.
type stream struct {
	name   string
	tokens graph.Expr
	x      layers.Val
	mod    [][]layers.Val // shift1, scale1, gate1, shift2, scale2, gate2

	q, k, v, queryNorm, keyNorm, out string
}

func (p parts) block() graph.Graph {
	b := &layers.Builder{}
	img, txt, vec := b.Input(p.img), b.Input(p.txt), b.Input(p.vec)
	cos, sin := b.Constant(p.cos), b.Constant(p.sin)
	own := b.Split(vec, 0, []string{"vec.x", "vec.ref"}, graph.D("B"), layers.RefLevels())[0]
	t := &stream{
		name: "txt", tokens: graph.D("S_txt"), x: txt, mod: [][]layers.Val{p.chunks(b, "txt_mod", b.Linear("txt_mod", "transformer_blocks.{i}.txt_mod.1", 6*p.Hidden, p.Hidden, own))},
		q: "add_q_proj", k: "add_k_proj", v: "add_v_proj", queryNorm: "norm_added_q", keyNorm: "norm_added_k", out: "to_add_out",
	}
	mod := b.Linear("img_mod", "transformer_blocks.{i}.img_mod.1", 6*p.Hidden, p.Hidden, vec)
	i := &stream{
		name: "img", tokens: graph.D("S_img"), x: img,
		q: "to_q", k: "to_k", v: "to_v", queryNorm: "norm_q", keyNorm: "norm_k", out: "to_out.0",
	}
	both := b.Split(mod, 0, []string{"img_mod.x", "img_mod.ref"}, graph.D("B"), layers.RefLevels())
	i.mod = [][]layers.Val{p.chunks(b, "img_mod.x", both[0]), p.chunks(b, "img_mod.ref", both[1])}
	var heads [3][]layers.Val
	for _, s := range []*stream{t, i} {
		for k, v := range p.heads(b, s) {
			heads[k] = append(heads[k], v)
		}
	}
	all := graph.D("S")
	q, k, v := b.Concat("q", 1, all, heads[0]...), b.Concat("k", 1, all, heads[1]...), b.Concat("v", 1, all, heads[2]...)
	o := b.Split(b.Attend(q, k, v, cos, sin), 1, []string{"txt.attn", "img.attn"}, t.tokens, i.tokens)
	txtOut, imgOut := p.feedForward(b, t, o[0]), p.feedForward(b, i, o[1])
	b.Tap("block.{i}.img", graph.TapAsIs, imgOut)
	b.Tap("block.{i}.txt", graph.TapAsIs, txtOut)
	b.Output(imgOut, txtOut)
	return b.Graph
}

func (p parts) chunks(b *layers.Builder, name string, m layers.Val) []layers.Val {
	return b.Chunks(name, p.Hidden, m, "shift1", "scale1", "gate1", "shift2", "scale2", "gate2")
}

// cut splits x [B,…] into the ranges of s that have their own modulation. The references' range is empty if there
// are none.
func (s *stream) cut(b *layers.Builder, name string, x layers.Val) []layers.Val {
	if len(s.mod) < 2 {
		return []layers.Val{x}
	}
	return b.SplitRefs(name, graph.D("S_x"), x)
}

// join is the inverse of cut.
func (s *stream) join(b *layers.Builder, name string, parts []layers.Val) layers.Val {
	if len(parts) < 2 {
		return parts[0]
	}
	return b.JoinRefs(name, s.tokens, parts)
}

// modulated computes LN(x)·(1+scale)+shift. first is the index of the shift chunk.
func (s *stream) modulated(b *layers.Builder, name string, x layers.Val, first int) layers.Val {
	parts, out := s.cut(b, name+".of", x), make([]layers.Val, len(s.mod))
	for i, m := range s.mod {
		out[i] = b.Modulated(fmt.Sprintf("%s.%d", name, i), parts[i], m[first+1], m[first])
	}
	return s.join(b, name, out)
}

// gated computes x + gate·y.
func (s *stream) gated(b *layers.Builder, name string, x, y layers.Val, gate int, fused bool) layers.Val {
	xs, ys, out := s.cut(b, name+".to", x), s.cut(b, name+".of", y), make([]layers.Val, len(s.mod))
	for i, m := range s.mod {
		out[i] = b.Like(graph.OpGatedAdd, graph.Attrs{Fused: fused}, fmt.Sprintf("%s.%d", name, i), xs[i], m[gate], ys[i])
	}
	return s.join(b, name, out)
}

// heads computes a stream's normalised queries, normalised keys and values.
func (p parts) heads(b *layers.Builder, s *stream) [3]layers.Val {
	const weights = "transformer_blocks.{i}.attn."
	a := s.modulated(b, s.name+".mod1", s.x, 0)
	project := func(name, weight string) layers.Val {
		return b.Reshape(s.name+"."+name, layers.Shape(graph.D("B"), s.tokens, graph.Int(p.Heads), graph.Int(p.headSize())),
			b.Linear(s.name+"."+name+"_flat", weights+weight, p.Hidden, p.Hidden, a))
	}
	return [3]layers.Val{
		b.RMSNorm(s.name+".q", weights+s.queryNorm+".weight", eps, p.headSize(), project("q_raw", s.q)),
		b.RMSNorm(s.name+".k", weights+s.keyNorm+".weight", eps, p.headSize(), project("k_raw", s.k)),
		project("v", s.v),
	}
}

// feedForward is the second half of a block for one stream.
func (p parts) feedForward(b *layers.Builder, s *stream, attn layers.Val) layers.Val {
	const weights = "transformer_blocks.{i}."
	x := s.gated(b, s.name+".attended", s.x, b.Linear(s.name+".proj", weights+"attn."+s.out, p.Hidden, p.Hidden, attn), 2, false)
	mlp := weights + s.name + "_mlp.net."
	h := b.Linear(s.name+".mlp.0", mlp+"0.proj", p.MLP, p.Hidden, s.modulated(b, s.name+".mod2", x, 3))
	h = b.Linear(s.name+".mlp.2", mlp+"2", p.Hidden, p.MLP, b.Like(graph.OpGELUTanh, graph.Attrs{}, s.name+".mlp.1", h))
	return s.gated(b, s.name+".out", x, h, 5, true)
}

// tail runs the last layer on all tokens, drops the references' tokens and returns to the latent's shape.
func (p parts) tail() graph.Graph {
	b := &layers.Builder{}
	x, vec := b.Input(p.img), b.Input(p.vec)
	own := b.Split(vec, 0, []string{"vec.x", "vec.ref"}, graph.D("B"), layers.RefLevels())[0]
	mod := b.Modulation("norm_out.linear", "norm_out.linear", p.Hidden, own, "scale", "shift")
	y := b.Modulated("norm_out", x, mod[0], mod[1])
	b.Tap("norm_out", graph.TapAsIs, y)
	tokens := b.Linear("proj_out", "proj_out", p.Channels*patch*patch, p.Hidden, y)
	b.Tap("proj_out", graph.TapAsIs, tokens)
	tokens = b.Split(tokens, 1, []string{"x.tokens", "ref.tokens"}, graph.D("S_x"), graph.D("S_ref"))[0]
	s := p.x.Shape
	out := b.Node(graph.OpUnpatchify, graph.Attrs{Patch: [2]int64{patch, patch}}, "out.frame", graph.Compute, layers.Shape(s[0], s[1], s[3], s[4]), tokens)
	b.Output(b.Cast("out", graph.F32, b.Reshape("out.compute", s, out)))
	return b.Graph
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package layers

import (
	"math"
	"slices"

	"github.com/distorch/distorch/model/graph"
)

const (
	eps      = 1e-6 // of every norm
	sinusoid = 256  // width of the embedding of a number
	period   = 10000
)

// Frequencies returns the usual constant for [Builder.Sinusoid].
func Frequencies() graph.Constant { return FrequenciesOf("sinusoid.freqs", sinusoid/2) }

// FrequenciesOf returns the frequencies of an embedding with half cosines and half sines.
func FrequenciesOf(name string, half int64) graph.Constant {
	return graph.Constant{Name: name, Recipe: graph.Sinusoid, Period: period, Half: half, Shape: Shape(graph.Int(half))}
}

// Sinusoid adds the sinusoidal embedding of factor·v [B], which has twice as many elements as freqs. The product
// is rounded to v's own kind, and the embedding to the compute dtype.
func (b *Builder) Sinusoid(name string, factor float64, v, freqs Val) Val {
	scaled := b.Like(graph.OpScale, graph.Attrs{Factor: factor}, name+".scaled", v)
	batch, half := b.Graph.Values[v].Shape[0], b.Graph.Values[freqs].Shape[0].Value
	e := b.Node(graph.OpTimestepEmbedding, graph.Attrs{}, name+".f32", graph.F32, Shape(batch, graph.Int(2*half)), scaled, freqs)
	e = b.Cast(name, graph.Compute, e)
	b.Tap(name, graph.TapAsIs, e)
	return e
}

// Filled returns a vector constant that is filled with n. Its length is the product of the extents.
func Filled(name string, n int64, extents ...graph.Expr) graph.Constant {
	return graph.Constant{
		Name: name, Recipe: graph.Numbers, Shape: Shape(graph.Product(extents...)),
		Positions: []graph.Positions{{Grid: extents, Axes: []int{-1}, Start: Shape(graph.Int(n))}},
	}
}

// Unshifted returns a zero shift [B,d] for modulations that have none. zeros must have B·d elements.
func (b *Builder) Unshifted(d int64, zeros graph.Constant) Val {
	return b.Cast("shift", graph.Compute, b.Reshape("shift.f32", Shape(graph.D("B"), graph.Int(d)), b.Constant(zeros)))
}

// Embedder adds out_layer(silu(in_layer(x))) for x [B,in].
func (b *Builder) Embedder(name string, in, d int64, x Val) Val {
	h := b.Linear(name+".in_layer", name+".in_layer", d, in, x)
	h = b.Like(graph.OpSiLU, graph.Attrs{}, name+".silu", h)
	return b.Linear(name, name+".out_layer", d, d, h)
}

// Embed adds an Embedder with a tap of the same name.
func (b *Builder) Embed(name string, in, d int64, x Val) Val {
	h := b.Embedder(name, in, d, x)
	b.Tap(name, graph.TapAsIs, h)
	return h
}

// EmbedNumber is Embed for the result of Sinusoid.
func (b *Builder) EmbedNumber(name string, d int64, embedding Val) Val {
	return b.Embed(name, sinusoid, d, embedding)
}

// Modulation adds a linear of silu(vec), and splits its result with Chunks.
func (b *Builder) Modulation(name, weight string, d int64, silu Val, chunks ...string) []Val {
	return b.Chunks(name, d, b.Linear(name, weight, int64(len(chunks))*d, d, silu), chunks...)
}

// Chunks splits m [B,n·d] into chunks of width d, named NAME.CHUNK.
func (b *Builder) Chunks(name string, d int64, m Val, chunks ...string) []Val {
	names := make([]string, len(chunks))
	extents := make([]graph.Expr, len(chunks))
	for i, c := range chunks {
		names[i], extents[i] = name+"."+c, graph.Int(d)
	}
	return b.Split(m, 1, names, extents...)
}

// Modulated adds LN(x)·(1+scale)+shift.
func (b *Builder) Modulated(name string, x, scale, shift Val) Val {
	n := b.Like(graph.OpLayerNorm, graph.Attrs{Eps: eps}, name+".norm", x)
	return b.Like(graph.OpModulate, graph.Attrs{}, name, n, scale, shift)
}

// Heads splits q, k and v from the last dimension of u [B,S,…], into heads of the given size. It normalises q and
// k per head, with the weights NORM.query_norm.scale and NORM.key_norm.scale. tail has the rest columns that
// follow them.
func (b *Builder) Heads(name, norm string, heads, size int64, u Val, rest int64) (q, k, v, tail Val) {
	d := graph.Int(heads * size)
	names, extents := []string{name + ".q_flat", name + ".k_flat", name + ".v_flat"}, Shape(d, d, d)
	if rest > 0 {
		names, extents = append(names, name+".rest"), append(extents, graph.Int(rest))
	}
	cut := b.Split(u, 2, names, extents...)
	of := b.Graph.Values[u].Shape
	s := Shape(of[0], of[1], graph.Int(heads), graph.Int(size))
	q = b.Reshape(name+".q_raw", s, cut[0])
	k = b.Reshape(name+".k_raw", s, cut[1])
	v = b.Reshape(name+".v", s, cut[2])
	q = b.RMSNorm(name+".q", norm+".query_norm.scale", eps, size, q)
	k = b.RMSNorm(name+".k", norm+".key_norm.scale", eps, size, k)
	if rest > 0 {
		tail = cut[3]
	}
	return q, k, v, tail
}

// Attend applies the rotary embedding cos and sin to q and k [B,S,heads,size], and adds their Attention.
func (b *Builder) Attend(q, k, v, cos, sin Val, mask ...Val) Val {
	q = b.Like(graph.OpRoPE, graph.Attrs{}, "q.rotated", q, cos, sin)
	k = b.Like(graph.OpRoPE, graph.Attrs{}, "k.rotated", k, cos, sin)
	return b.Attention(q, k, v, mask...)
}

// Attention adds softmax(q·kᵀ/√size)·v for inputs [B,S,heads,size], and returns it as [B,S,heads·size]. The
// optional mask is added to the scores.
func (b *Builder) Attention(q, k, v Val, mask ...Val) Val {
	s := b.Graph.Values[q].Shape
	heads, size := s[2].Value, s[3].Value
	o := b.Like(graph.OpAttention, graph.Attrs{Scale: 1 / math.Sqrt(float64(size))}, "attn.heads", append([]Val{q, k, v}, mask...)...)
	return b.Reshape("attn", Shape(s[0], s[1], graph.Int(heads*size)), o)
}

// Repeated repeats each key or value head of x [B,S,…,size] for the adjacent query heads that share it
// (grouped-query attention).
func (b *Builder) Repeated(name string, heads int64, x Val) Val {
	s := b.Graph.Values[x].Shape
	n := heads / s[2].Value
	if n == 1 {
		return x
	}
	apart := b.Reshape(name+".apart", Shape(s[0], s[1], s[2], graph.Int(1), s[3]), x)
	all := b.Concat(name+".repeated", 3, graph.Int(n), slices.Repeat([]Val{apart}, int(n))...)
	return b.Reshape(name, Shape(s[0], s[1], graph.Int(heads), s[3]), all)
}

// LayerNorm adds LN(x)·weight+bias over the last n elements, with the weights PREFIX.weight and PREFIX.bias.
func (b *Builder) LayerNorm(name, prefix string, eps float64, n int64, x Val) Val {
	out := b.Like(graph.OpLayerNorm, graph.Attrs{Eps: eps}, name, x)
	b.Graph.Nodes[len(b.Graph.Nodes)-1].Weights = []graph.WeightID{b.weight(prefix+".weight", n), b.weight(prefix+".bias", n)}
	return out
}

// Table adds a lookup of the rows with the indices rows [t] in a weight of the given shape.
func (b *Builder) Table(name, weight string, rows Val, shape ...int64) Val {
	s := Shape(b.Graph.Values[rows].Shape[0])
	for _, n := range shape[1:] {
		s = append(s, graph.Int(n))
	}
	out := b.Node(graph.OpTake, graph.Attrs{}, name, graph.Compute, s, rows)
	b.Graph.Nodes[len(b.Graph.Nodes)-1].Weights = []graph.WeightID{b.weight(weight, shape...)}
	return out
}

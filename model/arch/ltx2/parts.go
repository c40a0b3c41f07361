// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package ltx2

import (
	"fmt"
	"math"

	"github.com/distorch/distorch/model/arch/layers"
	"github.com/distorch/distorch/model/graph"
)

// constants collects the constants that a model's graphs use, by name.
type constants map[string]graph.Constant

// builder builds one graph of the model and records its constants.
type builder struct {
	layers.Builder
	all constants
}

func newBuilder(c constants) *builder { return &builder{all: c} }

func (b *builder) use(c graph.Constant) layers.Val {
	b.all[c.Name] = c
	for _, id := range b.Graph.Constants {
		if b.Graph.Values[id].Name == c.Name {
			return id
		}
	}
	return b.Constant(c)
}

// numbers returns a float32 constant that counts from start along one axis of a grid. With axis -1, every element
// is start.
func (b *builder) numbers(name string, start int64, axis int, grid ...graph.Expr) layers.Val {
	return b.use(graph.Constant{
		Name: name, Recipe: graph.Numbers, Shape: layers.Shape(graph.Product(grid...)),
		Positions: []graph.Positions{{Grid: grid, Axes: []int{axis}, Start: layers.Shape(graph.Int(start))}},
	})
}

// row loads a stored table [n,w] as one row [1,n·w].
func (b *builder) row(weight string, n, w int64) layers.Val {
	rows := b.Table(weight+".rows", weight, b.numbers("zero", 0, -1, graph.Int(1)), 1, n, w)
	return b.Reshape(weight+".row", layers.Shape(graph.Int(1), graph.Int(n*w)), rows)
}

// split splits x along axis into parts named name.0, name.1 and so on.
func (b *builder) split(x layers.Val, axis int, name string, extents ...graph.Expr) []layers.Val {
	names := make([]string, len(extents))
	for i := range names {
		names[i] = fmt.Sprintf("%s.%d", name, i)
	}
	return b.Split(x, axis, names, extents...)
}

func (b *builder) take(name string, rows, source layers.Val, s ...graph.Expr) layers.Val {
	return b.Node(graph.OpTake, graph.Attrs{}, name, b.Graph.Values[source].Kind, s, rows, source)
}

func (b *builder) plainNorm(name string, x layers.Val) layers.Val {
	return b.Like(graph.OpRMSNorm, graph.Attrs{Eps: eps}, name, x)
}

// turned holds the rotary cosines and sines [tokens·heads,size/2].
type turned struct{ cos, sin layers.Val }

// turn computes the rotary tables for the positions places [tokens,axes], which lie between -1 and 1. The angles
// are multiples of a position, with the axes interleaved. They span the whole width before it is split into heads.
func (b *builder) turn(name string, places layers.Val, tokens graph.Expr, axes, width, heads int64) turned {
	each := width / (2 * axes)
	count := graph.Product(tokens, graph.Int(axes))
	f := b.use(graph.Constant{Name: fmt.Sprintf("turns.%d.%d", width, axes), Recipe: graph.Literal, Values: multiples(each), Shape: layers.Shape(graph.Int(each))})
	both := b.Node(graph.OpTimestepEmbedding, graph.Attrs{}, name+".angles", graph.F32, layers.Shape(count, graph.Int(2*each)), b.Reshape(name+".flat", layers.Shape(count), places), f)
	var out [2]layers.Val
	for i, v := range b.split(both, 1, name+".parts", graph.Int(each), graph.Int(each)) {
		kind := []string{"cos", "sin"}[i]
		at := name + "." + kind
		v = b.Reshape(at+".axes", layers.Shape(tokens, graph.Int(axes), graph.Int(each)), v)
		v = b.Node(graph.OpTranspose, graph.Attrs{Perm: []int{0, 2, 1}}, at+".turns", graph.F32, layers.Shape(tokens, graph.Int(each), graph.Int(axes)), v)
		v = b.Reshape(at+".row", layers.Shape(tokens, graph.Int(each*axes)), v)
		if rest := width/2 - each*axes; rest > 0 { // these features are not rotated
			still := b.numbers(fmt.Sprintf("still.%s.%d", kind, rest), int64(1-i), -1, tokens, graph.Int(rest))
			v = b.Concat(at+".all", 1, graph.Int(width/2), b.Reshape(at+".still", layers.Shape(tokens, graph.Int(rest)), still), v)
		}
		b.Tap(at, graph.TapAsIs, v)
		out[i] = b.Reshape(at, layers.Shape(graph.Product(tokens, graph.Int(heads)), graph.Int(width/2/heads)), v)
	}
	return turned{out[0], out[1]}
}

// multiples returns the n frequencies theta^(k/(n-1))·π/2.
func multiples(n int64) []float32 {
	out := make([]float32, n)
	for k := range out {
		out[k] = float32(math.Pow(theta, float64(k)/float64(max(1, n-1))) * math.Pi / 2)
	}
	return out
}

// side is the input of an attention's queries, or of its keys and values.
type side struct {
	x      layers.Val
	tokens graph.Expr
	width  int64
	turned *turned
	more   layers.Val // extra features of each head [B,tokens,heads,bias·G], for guide weights
}

// attention configures one attention layer.
type attention struct {
	weight, name string
	heads, inner int64
	gated        bool
	weighed      bool       // queries and keys have extra features for guide weights
	skip         layers.Val // the block's skip factors, if skips is set
	skips        bool
}

// attend builds attention from q to kv [B,tokens,width], including the output projection.
func (b *builder) attend(a attention, q, kv side) layers.Val {
	batch, size := graph.D("B"), a.inner/a.heads
	heads := func(part string, of side, norm bool) layers.Val {
		at, s := a.name+"."+part, layers.Shape(batch, of.tokens, graph.Int(a.heads), graph.Int(size))
		v := b.Linear(at+".flat", a.weight+".to_"+part, a.inner, of.width, of.x)
		if norm {
			v = b.RMSNorm(at+".norm", a.weight+"."+part+"_norm.weight", epsHeads, a.inner, v)
		}
		if norm && of.turned != nil {
			each := layers.Shape(batch, graph.Product(of.tokens, graph.Int(a.heads)), graph.Int(1), graph.Int(size))
			v = b.Like(graph.OpRoPE, graph.Attrs{Halves: true}, at+".turned", b.Reshape(at+".each", each, v), of.turned.cos, of.turned.sin)
		}
		return b.Reshape(at, s, v)
	}
	query, key, val := heads("q", q, true), heads("k", kv, true), heads("v", kv, false)
	own := val
	if a.weighed {
		more := graph.Product(graph.Int(bias), graph.D("G"))
		wide := graph.Sum(graph.Int(size), more)
		query = b.Concat(a.name+".q.weighed", 3, wide, query, q.more)
		key = b.Concat(a.name+".k.weighed", 3, wide, key, kv.more)
		val = b.Concat(a.name+".v.weighed", 3, wide, val, kv.more) // this part of the result is dropped
	}
	o := b.Like(graph.OpAttention, graph.Attrs{Scale: 1 / math.Sqrt(float64(size))}, a.name+".found", query, key, val)
	if a.weighed {
		o = b.split(o, 3, a.name+".found.part", graph.Int(size), graph.Product(graph.Int(bias), graph.D("G")))[0]
	}
	if a.skips {
		o = b.skipped(a.name, q.tokens, a.heads, size, o, own, a.skip)
	}
	if a.gated {
		g := b.Like(graph.OpSigmoid, graph.Attrs{}, a.name+".gate.open", b.Linear(a.name+".gate.logits", a.weight+".to_gate_logits", a.heads, q.width, q.x))
		g = b.Like(graph.OpScale, graph.Attrs{Factor: 2}, a.name+".gate", g)
		o = b.Like(graph.OpMul, graph.Attrs{}, a.name+".gated", o, b.Reshape(a.name+".gate.heads", layers.Shape(batch, q.tokens, graph.Int(a.heads), graph.Int(1)), g))
	}
	return b.Linear(a.name, a.weight+".to_out.0", q.width, a.inner, b.Reshape(a.name+".all", layers.Shape(batch, q.tokens, graph.Int(a.inner)), o))
}

// skipped returns o, or v if the request skips this block's attention. skip [Z,1,2] holds the factors of both. If
// Z is 0, nothing is computed.
func (b *builder) skipped(name string, tokens graph.Expr, heads, size int64, o, v, skip layers.Val) layers.Val {
	batch, h, n := graph.D("B"), graph.Int(heads), graph.Int(size)
	mixed := graph.Product(graph.D("Z"), tokens)
	rest := graph.Diff(tokens, mixed)
	found, own := b.split(o, 1, name+".found.by", mixed, rest), b.split(v, 1, name+".own.by", mixed, rest)
	much := b.split(skip, 2, name+".much", graph.Int(1), graph.Int(1))
	scale := func(part string, x, by layers.Val) layers.Val {
		by = b.Reshape(part+".much", layers.Shape(graph.Int(1), graph.D("Z"), graph.Int(1), graph.Int(1)), by)
		return b.Node(graph.OpMul, graph.Attrs{}, part, graph.Compute, layers.Shape(batch, mixed, h, n), x, by)
	}
	both := b.Like(graph.OpAdd, graph.Attrs{}, name+".mixed", scale(name+".found.much", found[0], much[0]), scale(name+".own.much", own[0], much[1]))
	return b.Concat(name+".known", 1, tokens, both, found[1])
}

// forward builds a feed-forward layer.
func (b *builder) forward(name, weight string, width int64, x layers.Val) layers.Val {
	h := b.Linear(name+".wide", weight+".net.0.proj", wider*width, width, x)
	return b.Linear(name, weight+".net.2", width, wider*width, b.Like(graph.OpGELUTanh, graph.Attrs{}, name+".between", h))
}

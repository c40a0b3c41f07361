// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package shares

import (
	"slices"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// Span is the half-open range of tokens from First to End. Tokens are numbered across all streams.
type Span struct{ First, End int64 }

// Len returns the number of tokens in s.
func (s Span) Len() int64 { return max(0, s.End-s.First) }

// intersect returns the tokens that two spans have in common.
func (s Span) intersect(o Span) Span {
	m := Span{max(s.First, o.First), min(s.End, o.End)}
	return Span{m.First, max(m.First, m.End)}
}

// rows lists the token of each row of a value, in order. It is nil for a replicated value. An empty list
// is a stream without tokens.
type rows []Span

func (r rows) count() (n int64) {
	for _, s := range r {
		n += s.Len()
	}
	return n
}

// add returns r with more tokens appended. It merges adjacent spans.
func (r rows) add(more ...Span) rows {
	out := slices.Clone(r)
	if out == nil {
		out = rows{}
	}
	for _, s := range more {
		if last := len(out) - 1; last >= 0 && out[last].End == s.First && s.Len() > 0 {
			out[last].End = s.End
		} else if s.Len() > 0 {
			out = append(out, s)
		}
	}
	return out
}

// slice returns the tokens of n rows, starting at row first.
func (r rows) slice(first, n int64) rows {
	out := rows{}
	for _, s := range r {
		cut := Span{s.First + min(max(first, 0), s.Len()), s.First + min(max(first+n, 0), s.Len())}
		out = out.add(cut)
		first -= s.Len()
	}
	return out
}

// indicesIn returns the ranges of row indices whose tokens are in s.
func (r rows) indicesIn(s Span) (at []Span) {
	before := int64(0)
	out := rows{}
	for _, have := range r {
		m := have.intersect(s)
		out = out.add(Span{before + m.First - have.First, before + m.End - have.First})
		before += have.Len()
	}
	return out
}

// indicesOrEmpty is like indicesIn, but returns one empty span if no row matches.
func (r rows) indicesOrEmpty(s Span) []Span {
	if at := r.indicesIn(s); len(at) > 0 {
		return at
	}
	return []Span{{}}
}

// value is a value of a block at concrete dimensions.
type value struct {
	name     string
	kind     graph.Kind
	shape    tensor.Shape
	symbolic []bool // by axis: its extent is not a constant in the model
	rows     rows
}

func elements(s tensor.Shape) int64 {
	n := int64(1)
	for _, d := range s {
		n *= d
	}
	return n
}

// grid describes how a value's rows map to its shape. The axes before axis form slabs, such as video
// frames. slabs is their number, and each has slab rows along axis. One row takes sub indices of that
// axis.
type grid struct {
	axis             int
	slabs, slab, sub int64
}

// grid finds the token axis of a value with rows r. The later axes hold all or part of one token. ok is
// false if the tokens are not contiguous.
func (v *value) grid(r rows) (g grid, ok bool) {
	n, all := r.count(), elements(v.shape)
	if n == 0 || all == 0 {
		return grid{slabs: 1}, all == 0
	}
	if all%n != 0 {
		return g, false
	}
	per, inner, axis := all/n, int64(1), len(v.shape)-1
	for ; axis >= 0 && inner*v.shape[axis] <= per && (inner < per || v.shape[axis] == 1); axis-- {
		inner *= v.shape[axis]
	}
	if n == 1 { // one token fits any axis, but all values of the block must agree
		for axis, inner = len(v.shape)-1, 1; axis > 0 && !(v.symbolic[axis] && v.shape[axis]*inner == per); axis-- {
			inner *= v.shape[axis]
		}
	}
	if per%inner != 0 || v.shape[axis]%(per/inner) != 0 {
		return g, false
	}
	g = grid{axis: axis, sub: per / inner, slabs: elements(v.shape[:axis])}
	g.slab = v.shape[axis] / g.sub
	return g, g.slab*g.slabs == n
}

// localShape returns the shape of the value's rows whose tokens are in s. If the slabs contribute unequal
// numbers of rows, they are merged into one.
func (v *value) localShape(r rows, s Span) tensor.Shape {
	g, _ := v.grid(r)
	out := v.shape.Clone()
	if r.count() == 0 || elements(out) == 0 {
		return out
	}
	counts := make([]int64, g.slabs)
	sum := int64(0)
	for i := range counts {
		for _, at := range r.slice(int64(i)*g.slab, g.slab).indicesIn(s) {
			counts[i] += at.Len()
		}
		sum += counts[i]
	}
	if slices.Min(counts) == slices.Max(counts) {
		out[g.axis] = counts[0] * g.sub
		return out
	}
	for i := range g.axis {
		out[i] = 1
	}
	out[g.axis] = sum * g.sub
	return out
}

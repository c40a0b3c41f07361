// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package codedstate

import (
	"fmt"
	"slices"

	"github.com/distorch/distorch/model/graph"
)

// unfuse returns a block in which the results of each fused projection are computed separately. A fused
// projection is a value that is split by columns into K or V and something else.
func unfuse(g *graph.Graph, flow *dataflow) graph.Graph {
	e := newEditor(g)
	e.Nodes = nil
	for _, n := range g.Nodes {
		e.keepNode(n) // prune removes it if it is replaced
		if n.Op != graph.OpSplit || !e.isAlongColumns(&n) || !flow.fromStream[n.In[0]] || !flow.toKeys.hasAny(n.Out) || flow.toKeys.hasAll(n.Out) {
			continue
		}
		fused, first := e.Nodes[len(e.Nodes)-1].In[0], int64(0)
		for _, id := range n.Out {
			e.replaced[id] = e.columns(fused, span{first, e.width(id)})
			first += e.width(id)
		}
	}
	return e.prune()
}

// span is a range of columns of a value, or of rows of a weight.
type span struct{ first, count int64 }

// within returns the intersection of s and outer, counted from the start of outer.
func (s span) within(outer span) span {
	first := max(s.first, outer.first)
	return span{first - outer.first, max(0, min(s.first+s.count, outer.first+outer.count)-first)}
}

// width returns the last extent of a value, or 0 if it is not a constant.
func (e *editor) width(id graph.ValueID) int64 {
	shape := e.Values[id].Shape
	if last := shape[len(shape)-1]; last.Kind == graph.ExprInt {
		return last.Value
	}
	return 0
}

// isAlongColumns reports whether a split or concat works along the last axis, with constant widths.
func (e *editor) isAlongColumns(n *graph.Node) bool {
	return n.Attrs.Axis == len(e.Values[n.In[0]].Shape)-1 &&
		!slices.ContainsFunc(slices.Concat(n.In, n.Out), func(id graph.ValueID) bool { return e.width(id) == 0 })
}

// columns returns a value that holds some columns of id. It pushes the selection through the nodes that
// LoRAs add, down to the rows of the weights, so that the other columns are not computed.
func (e *editor) columns(id graph.ValueID, s span) graph.ValueID {
	axis := len(e.Values[id].Shape) - 1
	out := withExtent(e.Values[id], axis, graph.Int(s.count))
	out.Name = fmt.Sprintf("%s.from%d", out.Name, s.first)
	switch n := findProducer(&e.Graph, id); {
	case n.Op == graph.OpLinear, n.Op == graph.OpLowRank && e.Weights[n.Weights[0]].Shape[0] == e.width(id):
		n.Weights, n.Attrs.Ranks = e.weightRows(n.Weights, s), ranksWithin(n.Attrs.Ranks, s)
		return e.addNode(n, out)
	case n.Op == graph.OpLowRankAdd:
		return e.lowRankColumns(n, s, out)
	case n.Op == graph.OpAdd && e.width(n.In[1]) == e.width(id):
		return e.apply(n.Op, n.Attrs, out, e.columns(n.In[0], s), e.columns(n.In[1], s))
	case n.Op == graph.OpSplit && e.isAlongColumns(&n):
		for _, before := range n.Out[:slices.Index(n.Out, id)] {
			s.first += e.width(before)
		}
		return e.columns(n.In[0], s)
	case n.Op == graph.OpConcat && e.isAlongColumns(&n):
		var pieces []graph.ValueID
		first := int64(0)
		for _, in := range n.In {
			if piece := s.within(span{first, e.width(in)}); piece.count > 0 {
				pieces = append(pieces, e.columns(in, piece))
			}
			first += e.width(in)
		}
		return e.concat(out, axis, pieces)
	}
	// All columns are computed, as for LoKr's Kronecker product.
	var extents []graph.Expr
	for _, n := range []int64{s.first, s.count, e.width(id) - s.first - s.count} {
		if n > 0 {
			extents = append(extents, graph.Int(n))
		}
	}
	return e.split(id, axis, extents)[min(s.first, 1)]
}

// lowRankColumns is columns for the result of a low_rank_add.
func (e *editor) lowRankColumns(n graph.Node, s span, out graph.Value) graph.ValueID {
	base, changed := e.columns(n.In[0], s), span{n.Attrs.First, e.Weights[n.Weights[0]].Shape[0]}
	rows := s.within(changed)
	if rows.count == 0 {
		return base
	}
	// Each low_rank_add gets its own low_rank, because the two must run in one segment.
	down := e.addNode(findProducer(&e.Graph, n.In[1]), e.Values[n.In[1]])
	n.In, n.Weights, n.Attrs.First = []graph.ValueID{base, down}, e.weightRows(n.Weights, rows), changed.within(s).first
	return e.addNode(n, out)
}

// weightRows returns the given rows of each weight.
func (e *editor) weightRows(ids []graph.WeightID, rows span) []graph.WeightID {
	return mapIDs(ids, func(id graph.WeightID) graph.WeightID {
		e.Weights = append(e.Weights, e.Weights[id].Rows(rows.first, rows.count))
		return graph.WeightID(len(e.Weights) - 1)
	})
}

// ranksWithin returns how many of the given rows of a low_rank's weight belong to each LoRA.
func ranksWithin(ranks []int, rows span) (out []int) {
	first := int64(0)
	for _, n := range ranks {
		out = append(out, int(rows.within(span{first, int64(n)}).count))
		first += int64(n)
	}
	return out
}

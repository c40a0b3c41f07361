// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package codedstate

import (
	"slices"

	"github.com/distorch/distorch/model/graph"
)

// separateTextQueries replaces the last node, an attention, by one attention for the queries of each
// part, if the text comes first. An 8-bit attention quantises queries in blocks that are counted
// from its first row. After the split these blocks align with the tiles, whatever the text's length.
func (r *blockRewriter) separateTextQueries() {
	const unmasked = 3 // inputs
	last := len(r.Nodes) - 1
	n := r.Nodes[last]
	parts := r.findParts(n.In[0])
	if len(n.In) != unmasked || len(parts) < 2 || !parts[0].isText {
		return
	}
	rows := rowsOf(parts)
	all, errAll := graph.Sum(rows...).Eval(r.largest)
	queries, errQueries := r.Values[n.In[0]].Shape[tokenAxis].Eval(r.largest)
	if errAll != nil || errQueries != nil || all != queries {
		return // only some of the tokens attend
	}
	r.Nodes = r.Nodes[:last]
	results := mapIDs(r.split(n.In[0], tokenAxis, rows), func(q graph.ValueID) graph.ValueID {
		out := withExtent(r.Values[n.Out[0]], tokenAxis, r.Values[q].Shape[tokenAxis])
		return r.apply(n.Op, n.Attrs, out, q, n.In[1], n.In[2])
	})
	r.Nodes = append(r.Nodes, graph.Node{Op: graph.OpConcat, Attrs: graph.Attrs{Axis: tokenAxis}, In: results, Out: n.Out})
}

// findParts returns the parts from whose tokens a value is computed, in the order of its rows.
func (r *blockRewriter) findParts(id graph.ValueID) (parts []*part) {
	if name := r.residuals[id]; name != "" {
		return r.streams[name]
	}
	if n := findProducer(r.original, id); len(n.In) > 0 {
		for _, in := range residualInputs(&n) {
			for _, p := range r.findParts(in) {
				if !slices.Contains(parts, p) {
					parts = append(parts, p)
				}
			}
		}
	}
	return parts
}

// largestDims returns all dimensions of a model at their upper bounds.
func largestDims(m *graph.Model) (graph.Dims, error) {
	free := graph.Dims{}
	for _, d := range m.Dims {
		if d.Derived == nil {
			free[d.Name] = d.Max
		}
	}
	return m.Resolve(free)
}

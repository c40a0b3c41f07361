// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package shares

import (
	"fmt"
	"slices"

	"github.com/distorch/distorch/model/graph"
)

// RowsOf parses a weight name of the form "NAME[FIRST+N]", which stands for n rows of another weight,
// starting at row first. For any other name it returns the name itself, and part is false.
func RowsOf(name string) (of string, first, n int64, part bool) {
	return graph.RowsOf(name)
}

// unfuse splits each linear whose result is only split by features, such as a fused QKV projection, into
// several linears. Keys can then be computed before the rest. together reports whether two adjacent parts
// stay in one linear. Each output element is still the same sequence of products, so the output is
// bit-identical.
func unfuse(g *graph.Graph, together func(a, b graph.ValueID) bool) *graph.Graph {
	out := *g
	out.Taps, out.Nodes = nil, nil
	out.Values, out.Weights = slices.Clone(g.Values), slices.Clone(g.Weights)
	linear := map[graph.ValueID]*graph.Node{} // by output, for linears that only a split reads
	for i := range g.Nodes {
		n := &g.Nodes[i]
		switch l := linear[n.In[0]]; {
		case n.Op == graph.OpLinear && isOnlySplit(g, n.Out[0]):
			linear[n.Out[0]] = n
		case n.Op == graph.OpSplit && l != nil:
			splitLinear(&out, l, n, together)
		default:
			out.Nodes = append(out.Nodes, *n)
		}
	}
	return &out
}

// isOnlySplit reports whether a value's only reader is a split along its last axis.
func isOnlySplit(g *graph.Graph, id graph.ValueID) bool {
	readers, features := 0, false
	for i := range g.Nodes {
		if n := &g.Nodes[i]; slices.Contains(n.In, id) {
			readers++
			features = n.Op == graph.OpSplit && n.Attrs.Axis == len(g.Values[id].Shape)-1
		}
	}
	return readers == 1 && features && !slices.Contains(g.Outputs, id)
}

// splitLinear adds to g the linears and splits that replace linear l and its split s.
func splitLinear(g *graph.Graph, l, s *graph.Node, together func(a, b graph.ValueID) bool) {
	first := int64(0)
	for from := 0; from < len(s.Out); {
		to, n := from, int64(0)
		for ; to < len(s.Out) && (to == from || together(s.Out[to-1], s.Out[to])); to++ {
			n += g.Values[s.Out[to]].Shape[s.Attrs.Axis].Value
		}
		parts := s.Out[from:to]
		m := graph.Node{Op: l.Op, In: l.In, Out: parts, Attrs: l.Attrs}
		if len(parts) > 1 {
			v := g.Values[l.Out[0]]
			v.Name, v.Shape = fmt.Sprintf("%s[%d+%d]", v.Name, first, n), slices.Clone(v.Shape)
			v.Shape[s.Attrs.Axis] = graph.Int(n)
			m.Out = []graph.ValueID{graph.ValueID(len(g.Values))}
			g.Values = append(g.Values, v)
		}
		for _, id := range l.Weights {
			w := g.Weights[id]
			if n < w.Shape[0] {
				w.Name, w.Shape = fmt.Sprintf("%s[%d+%d]", w.Name, first, n), w.Shape.Clone()
				w.Shape[0] = n
			}
			m.Weights = append(m.Weights, graph.WeightID(len(g.Weights)))
			g.Weights = append(g.Weights, w)
		}
		g.Nodes = append(g.Nodes, m)
		if len(parts) > 1 {
			g.Nodes = append(g.Nodes, graph.Node{Op: s.Op, In: m.Out, Out: parts, Attrs: s.Attrs})
		}
		from, first = to, first+n
	}
}

// hoistRoPE applies RoPE to keys before their heads are repeated for grouped-query attention, instead of
// after. The result is the same, and fewer elements are exchanged.
func hoistRoPE(g *graph.Graph) *graph.Graph {
	producer, readers := map[graph.ValueID]int{}, map[graph.ValueID]int{}
	for i := range g.Nodes {
		for _, id := range g.Nodes[i].Out {
			producer[id] = i
		}
		for _, id := range g.Nodes[i].In {
			readers[id]++
		}
	}
	// repeated returns the reshape, concat and reshape that produce id by repeating heads. ok is false if
	// there is no such chain, or if its values have other readers.
	repeated := func(id graph.ValueID) (at [3]int, ok bool) {
		for k, times := 2, 1; k >= 0; k-- {
			i, made := producer[id]
			if !made || readers[id] != times {
				return at, false
			}
			n := &g.Nodes[i]
			alike := !slices.ContainsFunc(n.In, func(o graph.ValueID) bool { return o != n.In[0] })
			if k == 1 && (n.Op != graph.OpConcat || !alike) || k != 1 && n.Op != graph.OpReshape {
				return at, false
			}
			at[k], id, times = i, n.In[0], len(n.In)
		}
		return at, len(g.Values[id].Shape) == 4
	}
	out := *g
	out.Values, out.Nodes = slices.Clone(g.Values), slices.Clone(g.Nodes)
	for i := range g.Nodes {
		n := &g.Nodes[i]
		if n.Op != graph.OpRoPE {
			continue
		}
		at, ok := repeated(n.In[0])
		if !ok || slices.ContainsFunc(n.In[1:], func(id graph.ValueID) bool { by, made := producer[id]; return made && by > at[0] }) {
			continue
		}
		apart, join, together := g.Nodes[at[0]], g.Nodes[at[1]], g.Nodes[at[2]]
		rotated := g.Values[apart.In[0]]
		rotated.Name += ".turned"
		out.Values = append(out.Values, rotated)
		id := graph.ValueID(len(out.Values) - 1)
		// Reuse the four positions, in the order RoPE, reshape, concat, reshape.
		out.Nodes[at[0]] = graph.Node{Op: n.Op, Attrs: n.Attrs, In: append([]graph.ValueID{apart.In[0]}, n.In[1:]...), Out: []graph.ValueID{id}}
		out.Nodes[at[1]] = graph.Node{Op: apart.Op, In: []graph.ValueID{id}, Out: apart.Out}
		out.Nodes[at[2]] = join
		out.Nodes[i] = graph.Node{Op: together.Op, In: together.In, Out: n.Out}
	}
	return &out
}

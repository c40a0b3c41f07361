// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph

import (
	"maps"
	"slices"
	"strconv"
)

// concatRegion is a subgraph that processes concatenated values row by row. It begins with a concat and
// ends with splits into the same parts.
type concatRegion struct {
	axis       int
	parts      []Expr
	invariant  []bool        // by part: whether it is step-invariant
	mergedInto *concatRegion // the region that absorbed this one, or nil
	mixesParts bool          // some node needs all parts together
	hasWeights bool          // some node has a weight
}

// root returns the region that s was merged into, or s itself, as in union-find. s may be nil.
func (s *concatRegion) root() *concatRegion {
	for s != nil && s.mergedInto != nil {
		s = s.mergedInto
	}
	return s
}

func (s *concatRegion) markMixed() {
	if s != nil {
		s.mixesParts = true
	}
}

func (s *concatRegion) hasParts(parts []Expr) bool {
	return slices.EqualFunc(s.parts, parts, func(a, b Expr) bool { return a.String() == b.String() })
}

// invariance records which values of a graph are step-invariant.
type invariance struct {
	*Graph
	invariant []bool          // by value
	pure      []bool          // by value: it is invariant, and so are all of its ancestors
	regions   []*concatRegion // by value; nil outside all regions
}

// analyse propagates step invariance through a graph, starting from the inputs and constants that n lists.
func (n StepInvariants) analyse(g *Graph) *invariance {
	s := &invariance{Graph: g, invariant: make([]bool, len(g.Values)), pure: make([]bool, len(g.Values)), regions: make([]*concatRegion, len(g.Values))}
	for _, ids := range [][]ValueID{g.Inputs, g.Constants} {
		for _, id := range ids {
			s.invariant[id] = n[g.Values[id].Name]
			s.pure[id] = s.invariant[id]
		}
	}
	for i := range g.Nodes {
		s.propagate(&g.Nodes[i])
	}
	return s
}

func (s *invariance) extents(ids []ValueID, axis int) []Expr {
	out := make([]Expr, len(ids))
	for i, id := range ids {
		out[i] = s.Values[id].Shape[axis]
	}
	return out
}

func (s *invariance) propagate(n *Node) {
	in := s.mergeRegions(n)
	invariant := !slices.ContainsFunc(n.In, func(id ValueID) bool { return !s.invariant[id] })
	// Values behind an encode are not cached. The cache would separate the text's norm from its modulation,
	// which a kernel fuses on the members of a group.
	pure := n.Op != OpStateEncode && !slices.ContainsFunc(n.In, func(id ValueID) bool { return !s.pure[id] })
	for _, id := range n.Out {
		s.invariant[id], s.pure[id] = invariant, pure
	}
	switch {
	case in != nil && n.Op == OpSplit && n.Attrs.Axis == in.axis && in.hasParts(s.extents(n.Out, in.axis)):
		for k, id := range n.Out {
			s.invariant[id] = in.invariant[k]
		}
	case in != nil && s.isRowwise(n, in):
		in.hasWeights = in.hasWeights || len(n.Weights) > 0
		for _, id := range n.Out {
			s.regions[id] = in
		}
	default:
		in.markMixed()
		if n.Op == OpConcat {
			begins := &concatRegion{axis: n.Attrs.Axis, parts: s.extents(n.In, n.Attrs.Axis)}
			for _, id := range n.In {
				begins.invariant = append(begins.invariant, s.invariant[id])
			}
			s.regions[n.Out[0]] = begins
		}
	}
}

// mergeRegions returns the region of a node's inputs, or nil. It merges regions that have the same parts,
// and marks different ones as mixed.
func (s *invariance) mergeRegions(n *Node) (in *concatRegion) {
	for _, id := range n.In {
		switch x := s.regions[id].root(); {
		case x == nil || x == in:
		case in == nil:
			in = x
		case x.axis == in.axis && in.hasParts(x.parts):
			x.mergedInto, in.mixesParts, in.hasWeights = in, in.mixesParts || x.mixesParts, in.hasWeights || x.hasWeights
			for k := range in.invariant {
				in.invariant[k] = in.invariant[k] && x.invariant[k]
			}
		default:
			x.markMixed()
			in.markMixed()
		}
	}
	return in
}

// isRowwise reports whether a node computes each part of its outputs from the same part of its inputs.
func (s *invariance) isRowwise(n *Node, in *concatRegion) bool {
	from, to := s.Values[n.In[0]].Shape, s.Values[n.Out[0]].Shape
	if s.regions[n.In[0]].root() != in {
		return false
	}
	for _, id := range n.In[1:] {
		hasSideInput := n.Op == OpLowRank || n.Op == OpTimestepEmbedding // the second input is not per row
		if s.regions[id].root() != in && !(hasSideInput && s.invariant[id]) {
			return false
		}
	}
	switch last := len(from) - 1; n.Op {
	case OpCast, OpScale, OpTimestepEmbedding:
		return true
	case OpReshape:
		return in.axis < min(last, len(to)-1) && sameDeclared(Value{Shape: from[:in.axis+1]}, Value{Shape: to[:in.axis+1]})
	case OpTranspose:
		return in.axis < last && !slices.ContainsFunc(n.Attrs.Perm[:in.axis+1], func(d int) bool { return n.Attrs.Perm[d] != d })
	case OpSplit, OpConcat:
		return n.Attrs.Axis > in.axis
	default:
		return in.axis < last && operations[n.Op].rowwise
	}
}

// isSeparable reports whether a value is in a region whose parts should be computed separately. That
// requires that no node mixes the parts, that they share weights, and that only some are step-invariant.
// The items of a batch stay together, because each has few rows.
func (s *invariance) isSeparable(id ValueID) bool {
	in := s.regions[id].root()
	return in != nil && in.axis > 0 && !in.mixesParts && in.hasWeights && slices.Contains(in.invariant, true) && slices.Contains(in.invariant, false)
}

// separateInvariantRows returns a graph that computes step-invariant rows apart from the other rows,
// wherever they share only weights. The invariant rows can then be cached (see CachedSegment). Several nodes of
// the result may use one weight, which a Model does not allow. All ids of g stay valid. The second result
// reports for each value of g whether it is step-invariant.
func (n StepInvariants) separateInvariantRows(g *Graph) (_ *Graph, invariant []bool) {
	s := n.analyse(g)
	for _, id := range g.Outputs {
		s.regions[id].root().markMixed()
	}
	for i := range g.Taps {
		for _, id := range g.Taps[i].Values {
			s.regions[id].root().markMixed()
		}
	}
	for id := range g.Values {
		if s.isSeparable(ValueID(id)) {
			return s.splitRegions(), s.invariant
		}
	}
	return g, s.invariant
}

// splitRegions returns a copy of the graph with one node per part for each node in a separable region.
func (s *invariance) splitRegions() *Graph {
	out := *s.Graph
	out.Values, out.Nodes = slices.Clone(s.Values), make([]Node, 0, 2*len(s.Nodes))
	parts := make([][]ValueID, len(s.Values))
	for i := range s.Nodes { // reuse a concat's inputs and a split's outputs as the parts
		switch n := &s.Nodes[i]; {
		case s.beginsRegion(n):
			parts[n.Out[0]] = n.In
		case s.endsRegion(n) && parts[n.In[0]] == nil:
			parts[n.In[0]] = n.Out
		}
	}
	for i := range s.Nodes {
		switch n := &s.Nodes[i]; {
		case s.beginsRegion(n):
		case s.endsRegion(n):
			for k, id := range n.Out {
				if from := parts[n.In[0]][k]; from != id {
					out.Nodes = append(out.Nodes, Node{Op: OpReshape, In: []ValueID{from}, Out: []ValueID{id}})
				}
			}
		case s.isSeparable(n.Out[0]):
			in := s.regions[n.Out[0]].root()
			for _, id := range n.Out {
				if parts[id] == nil {
					parts[id] = out.addPartValues(id, in)
				}
			}
			for k := range in.parts {
				of := func(ids []ValueID) []ValueID {
					ids = slices.Clone(ids)
					for i, id := range ids {
						if parts[id] != nil {
							ids[i] = parts[id][k]
						}
					}
					return ids
				}
				out.Nodes = append(out.Nodes, Node{Op: n.Op, In: of(n.In), Out: of(n.Out), Weights: n.Weights, Attrs: n.Attrs})
			}
		default:
			out.Nodes = append(out.Nodes, *n)
		}
	}
	return &out
}

// beginsRegion reports whether a node is the concat that begins a separable region.
func (s *invariance) beginsRegion(n *Node) bool {
	return n.Op == OpConcat && s.isSeparable(n.Out[0]) && s.regions[n.In[0]].root() != s.regions[n.Out[0]].root()
}

// endsRegion reports whether a node is a split that ends a separable region.
func (s *invariance) endsRegion(n *Node) bool {
	return n.Op == OpSplit && s.isSeparable(n.In[0]) && s.regions[n.In[0]].root() != s.regions[n.Out[0]].root()
}

// addPartValues adds one value for each part of value id, and returns their ids.
func (g *Graph) addPartValues(id ValueID, by *concatRegion) []ValueID {
	out := make([]ValueID, len(by.parts))
	for k, rows := range by.parts {
		v := g.Values[id]
		v.Name += "#" + strconv.Itoa(k)
		v.Shape = slices.Clone(v.Shape)
		v.Shape[by.axis] = rows
		out[k] = ValueID(len(g.Values))
		g.Values = append(g.Values, v)
	}
	return out
}

// invariantInAllBlocks returns the subset of n that is step-invariant before every block of a run. The
// outputs of block g become the state of the next block, so it iterates to a fixed point.
func (n StepInvariants) invariantInAllBlocks(g *Graph, state []Value) StepInvariants {
	for {
		invariant, next, fewer := n.analyse(g).invariant, maps.Clone(n), false
		for k, id := range g.Outputs {
			if name := state[k].Name; n[name] && !invariant[id] {
				next[name], fewer = false, true
			}
		}
		if !fewer {
			return n
		}
		n = next
	}
}

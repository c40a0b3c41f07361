// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph

import "slices"

// MinOpSet returns the earliest op set that has every feature that m uses. A model should declare this
// op set, so that a new feature does not change the digests of stored graphs that lack it.
func (m *Model) MinOpSet() uint32 {
	opSet := uint32(1)
	for i := range m.Dims {
		d := &m.Dims[i]
		switch {
		case d.Derived != nil && d.Derived.hasDiff(), d.Default != nil:
			opSet = 4
		case d.Derived == nil && d.Min == 0:
			opSet = max(opSet, 2) // values may be empty
		}
	}
	if slices.ContainsFunc(m.Inputs, func(v Value) bool { return v.PerStep }) {
		opSet = 4
	}
	for i := range m.Constants {
		c := &m.Constants[i]
		if c.Recipe == Literal || c.Recipe == Numbers || c.Recipe == Causal || slices.ContainsFunc(c.Positions, Positions.needsOpSet4) {
			opSet = 4
		}
	}
	graphs := []*Graph{&m.Head, &m.Tail}
	for i := range m.Runs {
		graphs = append(graphs, &m.Runs[i].Block)
		if e := m.Runs[i].Entry; e != nil {
			graphs = append(graphs, e)
		}
	}
	dims, err := m.Resolve(m.samplePoints()[largestPoint])
	for _, g := range graphs {
		if err == nil && g.needsOpSet4(dims) {
			opSet = max(opSet, 4)
		}
		for i := range g.Nodes {
			opSet = max(opSet, g.minOpSet(&g.Nodes[i]))
		}
	}
	if len(m.Runs) > maxRunsBeforeOpSet5 || slices.ContainsFunc(graphs, (*Graph).hasBlockOffset) {
		opSet = max(opSet, 5)
	}
	if m.HasCaches() || slices.ContainsFunc(m.Constants, Constant.hasWideStep) {
		opSet = max(opSet, CacheOpSet)
	}
	return opSet
}

func (c Constant) hasWideStep() bool {
	return slices.ContainsFunc(c.Positions, func(p Positions) bool { return p.Step > maxStep })
}

// maxRunsBeforeOpSet5 is the number of runs of blocks that op sets 1 to 4 allow.
const maxRunsBeforeOpSet5 = 16

// hasBlockOffset reports whether the name of a weight or tap contains "{i+N}".
func (g *Graph) hasBlockOffset() bool {
	more := func(template string) bool {
		_, n, _, ok := parseTemplate(template)
		return ok && n > 0
	}
	return slices.ContainsFunc(g.Weights, func(w Weight) bool { return more(w.Name) }) || slices.ContainsFunc(g.Taps, func(t Tap) bool { return more(t.Name) })
}

// needsOpSet4 reports whether the positions use Minus, Step, Per or a difference.
func (p Positions) needsOpSet4() bool {
	return len(p.Minus) > 0 || p.Step != 0 || p.Per != 0 || slices.ContainsFunc(p.Grid, Expr.hasDiff) || slices.ContainsFunc(p.Start, Expr.hasDiff)
}

// needsOpSet4 reports whether a shape contains a difference, or a split has an output that is empty at the
// largest dimensions.
func (g *Graph) needsOpSet4(largest Dims) bool {
	for i := range g.Values {
		if slices.ContainsFunc(g.Values[i].Shape, Expr.hasDiff) {
			return true
		}
	}
	for i := range g.Nodes {
		if g.Nodes[i].Op != OpSplit {
			continue
		}
		for _, id := range g.Nodes[i].Out {
			if s, err := g.Values[id].shapeAt(largest); err == nil && slices.Contains(s, 0) {
				return true
			}
		}
	}
	return false
}

// minOpSet returns the earliest op set that supports a node's operation, inputs and attributes.
func (g *Graph) minOpSet(n *Node) uint32 {
	const masked = 4 // the number of inputs of an attention with a mask
	switch {
	case n.Op == OpAttention && len(n.In) == masked:
		return 2
	case n.Attrs.Plus1, n.Attrs.Halves, n.Op == OpScale && float64(float32(n.Attrs.Factor)) != n.Attrs.Factor:
		return 4
	case (n.Op == OpAdd || n.Op == OpMul) && len(n.In) == 2 && g.broadcasts(n.In[1], n.In[0]):
		return 4
	}
	return max(1, operations[n.Op].since)
}

// broadcasts reports whether b is declared with an extent of 1 on an axis where a is not.
func (g *Graph) broadcasts(b, a ValueID) bool {
	one := func(e Expr) bool { return e.Kind == ExprInt && e.Value == 1 }
	other := g.Values[a].Shape
	for i, e := range g.Values[b].Shape {
		if one(e) && i < len(other) && !one(other[i]) {
			return true
		}
	}
	return false
}

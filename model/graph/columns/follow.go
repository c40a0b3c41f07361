// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package columns

import (
	"slices"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// block is a graph with how its values are parted and when its nodes run. It holds for
// every request within the workload, so that weights stay where they are.
type block struct {
	*graph.Graph
	shapes []tensor.Shape // at the workload's dimensions
	forms  []form         // by value
	step   []int          // by node; -1: nothing needs it
	made   []int          // by value: the node that makes it; -1: none does
	steps  int
	still  []bool // by node: it is made of what stays the same over the steps of a run, and dear
	stills int    // steps of such nodes, before the others
	sums   bool   // ranks may add parts of sums
}

func shapesOf(g *graph.Graph, dims graph.Dims) ([]tensor.Shape, error) {
	out := make([]tensor.Shape, len(g.Values))
	for i := range g.Values {
		for _, e := range g.Values[i].Shape {
			n, err := e.Eval(dims)
			if err != nil {
				return nil, err
			}
			out[i] = append(out[i], n)
		}
	}
	return out, nil
}

func elements(s tensor.Shape) int64 {
	n := int64(1)
	for _, d := range s {
		n *= d
	}
	return n
}

// follow parts a graph's values for ranks that do as much as their weights say; without
// weights every rank does all of it. steady names what stays the same over the steps of a run.
func follow(g *graph.Graph, dims graph.Dims, weights []float64, sums bool, steady graph.Steady) (*block, error) {
	b := &block{Graph: g, sums: sums, forms: make([]form, len(g.Values)), made: make([]int, len(g.Values)), still: steady.Dear(g)}
	var err error
	if b.shapes, err = shapesOf(g, dims); err != nil {
		return nil, err
	}
	for i := range b.forms {
		b.forms[i], b.made[i] = whole, -1
	}
	hints := b.hints()
	for i := range g.Nodes {
		n := &g.Nodes[i]
		if weights != nil {
			b.part(n, hints, weights)
		}
		for _, id := range n.Out {
			b.made[id] = i
		}
	}
	b.order()
	return b, nil
}

// hint is how a value is best parted for those that read it.
type hint struct {
	axis     int
	sections []section
}

// hints goes from readers to what they read.
func (b *block) hints() []hint {
	hints := make([]hint, len(b.Values))
	give := func(id graph.ValueID, h hint) {
		if len(h.sections) > len(hints[id].sections) || len(hints[id].sections) == 1 && len(h.sections) == 1 && h.sections[0].unit > hints[id].sections[0].unit {
			hints[id] = h
		}
	}
	for i := range slices.Backward(b.Nodes) {
		n := &b.Nodes[i]
		h := hints[n.Out[0]]
		switch n.Op {
		case graph.OpAttention:
			for _, id := range n.In[:3] {
				give(id, hint{2, []section{{b.shapes[id][2], 1}}})
			}
		case graph.OpReshape:
			give(n.In[0], b.reshaped(n, h))
		case graph.OpSplit:
			give(n.In[0], b.joined(n, hints))
		case graph.OpConcat:
			if h.sections != nil && h.axis != n.Attrs.Axis {
				for _, id := range n.In {
					give(id, h)
				}
			}
		case graph.OpTranspose:
			if h.sections != nil {
				give(n.In[0], hint{n.Attrs.Perm[h.axis], h.sections})
			}
		case graph.OpLinear, graph.OpLowRank, graph.OpTake, graph.OpPatchify, graph.OpUnpatchify, graph.OpTimestepEmbedding:
		default:
			for _, id := range n.In {
				if h.sections != nil && b.shapes[id].Equal(b.shapes[n.Out[0]]) {
					give(id, h)
				}
			}
		}
	}
	return hints
}

// joined is what the parts of a split want of the whole.
func (b *block) joined(n *graph.Node, hints []hint) hint {
	out := hint{axis: n.Attrs.Axis}
	for _, id := range n.Out {
		h := hints[id]
		if h.sections != nil && h.axis != n.Attrs.Axis {
			return h
		}
		if h.sections == nil {
			h.sections = []section{{b.shapes[id][n.Attrs.Axis], 1}}
		}
		out.sections = append(out.sections, h.sections...)
	}
	return out
}

// reshaped is what a hint means in front of a reshape.
func (b *block) reshaped(n *graph.Node, h hint) hint {
	if h.sections == nil {
		return hint{}
	}
	axis, times, ok := b.axisOf(b.shapes[n.Out[0]], h.axis, b.shapes[n.In[0]])
	if !ok {
		return hint{}
	}
	out := hint{axis: axis}
	for _, s := range h.sections {
		switch {
		case times > 0:
			s = section{s.n * times, s.unit * times}
		case s.n%-times != 0:
			return hint{}
		default: // what is one there stays together
			s = section{s.n / -times, max(1, s.unit/-times)}
		}
		out.sections = append(out.sections, s)
	}
	return out
}

// axisOf finds an axis of a shape in another one of the same elements: how many of its
// indices an index of the first is, or as a negative number the reverse.
func (b *block) axisOf(from tensor.Shape, axis int, to tensor.Shape) (at int, times int64, ok bool) {
	inner := elements(from[axis+1:])
	all := inner * from[axis]
	if all == 0 || from[axis] < 2 {
		return 0, 0, false
	}
	for i := range slices.Backward(to) {
		rest := elements(to[i+1:])
		if rest*to[i] != all {
			continue
		}
		switch {
		case rest == 0:
			return 0, 0, false
		case inner%rest == 0:
			return i, inner / rest, true
		case rest%inner == 0:
			return i, -(rest / inner), true
		}
		return 0, 0, false
	}
	return 0, 0, false
}

// part says how the outputs of a node are parted.
func (b *block) part(n *graph.Node, hints []hint, weights []float64) {
	out := n.Out[0]
	last := len(b.shapes[out]) - 1
	switch n.Op {
	case graph.OpLinear:
		if f := b.cut(n.In[0]); b.sums && f.axis == last {
			b.forms[out] = f.along(summed)
			return
		}
		h := hints[out]
		if h.sections == nil || h.axis != last {
			h.sections = []section{{b.shapes[out][last], 1}}
		}
		b.forms[out] = deal(last, h.sections, weights)
	case graph.OpAttention:
		const heads = 2
		if b.forms[out] = b.alike(n.In[:3], heads); !b.forms[out].parted() && b.Values[out].Shape[heads].Kind == graph.ExprInt {
			b.forms[out] = deal(heads, []section{{b.shapes[out][heads], 1}}, weights)
		}
	case graph.OpSplit:
		b.split(n)
	case graph.OpReshape:
		if f := b.cut(n.In[0]); f.parted() {
			if axis, times, ok := b.axisOf(b.shapes[n.In[0]], f.axis, b.shapes[out]); ok && b.Values[out].Shape[axis].Kind == graph.ExprInt {
				if f, ok = f.scaled(times); ok {
					b.forms[out] = f.along(axis)
				}
			}
		}
	case graph.OpTranspose:
		if f := b.cut(n.In[0]); f.parted() {
			b.forms[out] = f.along(slices.Index(n.Attrs.Perm, f.axis))
		}
	case graph.OpLayerNorm, graph.OpRMSNorm, graph.OpLowRank:
		if f := b.cut(n.In[0]); f.axis != last {
			b.forms[out] = f
		}
	case graph.OpRoPE:
		const heads = 2
		if f := b.cut(n.In[0]); f.axis == heads {
			b.forms[out] = f
		}
	case graph.OpConcat:
		if f := b.alike(n.In, -1); f.axis != n.Attrs.Axis {
			b.forms[out] = f
		} else if b.sums {
			b.forms[out] = b.besides(n)
		}
	case graph.OpLowRankAdd, graph.OpCast, graph.OpScale, graph.OpSiLU, graph.OpGELUTanh, graph.OpGELU, graph.OpTanh, graph.OpSigmoid, graph.OpReLU:
		b.forms[out] = b.cut(n.In[0])
	case graph.OpAdd, graph.OpMul, graph.OpModulate, graph.OpGatedAdd:
		for _, id := range n.In {
			if f := b.cut(id); f.parted() && !b.forms[out].parted() && b.shapes[id].Equal(b.shapes[out]) {
				b.forms[out] = f
			}
		}
	}
}

// cut is how a value is parted; one that is summed is whole to who reads it.
func (b *block) cut(id graph.ValueID) form {
	if f := b.forms[id]; f.parted() {
		return f
	}
	return whole
}

// besides is what ranks have of inputs that are joined along the axis by which all of them
// are parted.
func (b *block) besides(n *graph.Node) form {
	out, at := form{axis: n.Attrs.Axis}, int64(0)
	for _, id := range n.In {
		f := b.cut(id)
		if f.axis != n.Attrs.Axis {
			return whole
		}
		if out.of == nil {
			out.of = make([][]Span, len(f.of))
		}
		for r, spans := range f.of {
			if len(spans) == 0 {
				return whole
			}
			for _, s := range spans {
				out.of[r] = append(out.of[r], Span{at + s.First, at + s.End})
			}
		}
		at += b.shapes[id][n.Attrs.Axis]
	}
	return out
}

// alike is the first form among inputs, along an axis or with -1 along any.
func (b *block) alike(in []graph.ValueID, axis int) form {
	for _, id := range in {
		if f := b.cut(id); f.parted() && (axis < 0 || f.axis == axis) {
			return f
		}
	}
	return whole
}

func (b *block) split(n *graph.Node) {
	f, at := b.cut(n.In[0]), int64(0)
	for _, id := range n.Out {
		to := f
		size := b.shapes[id][n.Attrs.Axis]
		if f.axis == n.Attrs.Axis {
			to.of = make([][]Span, len(f.of))
			for r := range f.of {
				to.of[r] = part(f.of[r], Span{at, at + size})
			}
		}
		b.forms[id] = to
		at += size
	}
}

// wants is how a node takes input k: as the form that its output has, or whole.
func (b *block) wants(n *graph.Node, k int) form {
	in, out := b.shapes[n.In[k]], b.shapes[n.Out[0]]
	f := b.forms[n.Out[0]]
	switch {
	case f.axis == summed:
		return b.forms[n.In[0]]
	case !f.parted():
		return whole
	case n.Op == graph.OpConcat && f.axis == n.Attrs.Axis:
		return b.forms[n.In[k]]
	}
	switch n.Op {
	case graph.OpLinear:
		return whole
	case graph.OpReshape, graph.OpTranspose, graph.OpSplit:
		return b.forms[n.In[0]]
	case graph.OpAttention:
		if k == 3 {
			return whole
		}
		return f
	case graph.OpRoPE, graph.OpLowRank:
		if k > 0 {
			return whole
		}
		return f
	case graph.OpLowRankAdd:
		if k > 0 && f.axis == len(out)-1 { // behind a norm of each head, both inputs are parted by heads
			return whole
		}
		return f
	case graph.OpModulate, graph.OpGatedAdd:
		if len(in) < len(out) { // a row for each item
			switch f.axis {
			case 0:
				return f
			case 1:
				return whole
			}
			return f.along(1)
		}
		return f
	}
	if in[f.axis] == 1 && out[f.axis] > 1 { // it repeats
		return whole
	}
	return f
}

// gathers says whether a node needs of input k what other ranks made.
func (b *block) gathers(n *graph.Node, k int) bool {
	f := b.forms[n.In[k]]
	return f.gathered() && !f.equal(b.wants(n, k))
}

// order gives each node its step, as late as may be, so that little passes between steps.
// Nodes whose results stay the same have steps of their own, before the others.
func (b *block) order() {
	b.step = make([]int, len(b.Nodes))
	b.stills = b.orderOf(true, 0)
	b.steps = b.orderOf(false, b.stills)
}

// stays says whether a value is made by a node whose results stay the same.
func (b *block) stays(id graph.ValueID) bool { return b.made[id] >= 0 && b.still[b.made[id]] }

// orderOf gives nodes of one kind their steps from first on, and says which is the next.
func (b *block) orderOf(still bool, first int) (next int) {
	earliest := slices.Repeat([]int{first}, len(b.Values))
	after := func(id graph.ValueID, gathered bool) int {
		if gathered && b.stays(id) == still {
			return earliest[id] + 1
		}
		return earliest[id]
	}
	last := first - 1
	for i := range b.Nodes {
		if b.still[i] != still {
			continue
		}
		n, at := &b.Nodes[i], first
		for k, id := range n.In {
			at = max(at, after(id, b.gathers(n, k)))
		}
		for _, id := range n.Out {
			earliest[id] = at
		}
		if still {
			last = max(last, at)
		}
	}
	const never = int(^uint(0) >> 1)
	latest := slices.Repeat([]int{never}, len(b.Values))
	before := func(id graph.ValueID, at int, gathered bool) {
		if gathered {
			at--
		}
		latest[id] = min(latest[id], at)
	}
	if still { // what others read of it, and what leaves
		for i := range b.Nodes {
			if !b.still[i] {
				for _, id := range b.Nodes[i].In {
					before(id, last, false)
				}
			}
		}
		for _, id := range b.Outputs {
			before(id, last, false)
		}
	} else {
		for _, id := range b.Outputs {
			last = max(last, after(id, b.forms[id].gathered()))
		}
		for _, id := range b.Outputs {
			before(id, last, b.forms[id].gathered())
		}
	}
	for i := range slices.Backward(b.Nodes) {
		if b.still[i] != still {
			continue
		}
		n, at := &b.Nodes[i], never
		for _, id := range n.Out {
			at = min(at, latest[id])
		}
		if b.step[i] = at; at == never {
			b.step[i] = -1
			continue
		}
		for k, id := range n.In {
			before(id, at, b.gathers(n, k))
		}
	}
	return last + 1
}

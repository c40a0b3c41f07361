// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package columns

import (
	"slices"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// block is a graph with the sharding of each value and the step of each node. It is the same for all
// requests within the workload, so that weights never have to move.
type block struct {
	*graph.Graph
	shapes         []tensor.Shape // at the workload's dimensions
	shardings      []sharding     // by value
	step           []int          // by node; -1 if no output depends on it
	producer       []int          // by value: the node that computes it, or -1 for inputs and constants
	steps          int
	invariant      []bool // by node: it is step-invariant and worth caching
	invariantSteps int    // the number of steps with such nodes, which come first
	sums           bool   // ranks may reduce partial sums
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

// propagateSharding shards a graph's values and assigns its nodes to steps. weights are the ranks'
// relative shares of the work. If weights is nil, every value is replicated. steady names the
// step-invariant inputs.
func propagateSharding(g *graph.Graph, dims graph.Dims, weights []float64, sums bool, steady graph.StepInvariants) (*block, error) {
	b := &block{Graph: g, sums: sums, shardings: make([]sharding, len(g.Values)), producer: make([]int, len(g.Values)), invariant: steady.WorthCaching(g)}
	var err error
	if b.shapes, err = shapesOf(g, dims); err != nil {
		return nil, err
	}
	for i := range b.shardings {
		b.shardings[i], b.producer[i] = replicated, -1
	}
	hints := b.hints()
	for i := range g.Nodes {
		n := &g.Nodes[i]
		if weights != nil {
			b.shardNode(n, hints, weights)
		}
		for _, id := range n.Out {
			b.producer[id] = i
		}
	}
	b.assignSteps()
	return b, nil
}

// hint is the sharding that suits the readers of a value.
type hint struct {
	axis     int
	sections []section
}

// hints propagates hints backwards, from each node's outputs to its inputs.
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
			give(n.In[0], b.reshapeHint(n, h))
		case graph.OpSplit:
			give(n.In[0], b.splitHint(n, hints))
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

// splitHint combines the hints of a split's outputs into a hint for its input.
func (b *block) splitHint(n *graph.Node, hints []hint) hint {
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

// reshapeHint converts the hint for a reshape's output into a hint for its input.
func (b *block) reshapeHint(n *graph.Node, h hint) hint {
	if h.sections == nil {
		return hint{}
	}
	axis, times, ok := b.mapAxis(b.shapes[n.Out[0]], h.axis, b.shapes[n.In[0]])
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
		default: // indices that merge into one must stay on one rank
			s = section{s.n / -times, max(1, s.unit/-times)}
		}
		out.sections = append(out.sections, s)
	}
	return out
}

// mapAxis finds the axis of shape to that corresponds to an axis of shape from in a reshape. If times is
// positive, one index in from spans that many indices in to. If it is negative, -times indices in from
// form one in to.
func (b *block) mapAxis(from tensor.Shape, axis int, to tensor.Shape) (at int, times int64, ok bool) {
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

// shardNode chooses the sharding of a node's outputs.
func (b *block) shardNode(n *graph.Node, hints []hint, weights []float64) {
	out := n.Out[0]
	last := len(b.shapes[out]) - 1
	switch n.Op {
	case graph.OpLinear:
		if f := b.inputSharding(n.In[0]); b.sums && f.axis == last {
			b.shardings[out] = f.along(partialSums)
			return
		}
		h := hints[out]
		if h.sections == nil || h.axis != last {
			h.sections = []section{{b.shapes[out][last], 1}}
		}
		b.shardings[out] = partition(last, h.sections, weights)
	case graph.OpAttention:
		const heads = 2
		if b.shardings[out] = b.firstSharded(n.In[:3], heads); !b.shardings[out].isSharded() && b.Values[out].Shape[heads].Kind == graph.ExprInt {
			b.shardings[out] = partition(heads, []section{{b.shapes[out][heads], 1}}, weights)
		}
	case graph.OpSplit:
		b.shardSplit(n)
	case graph.OpReshape:
		if f := b.inputSharding(n.In[0]); f.isSharded() {
			if axis, times, ok := b.mapAxis(b.shapes[n.In[0]], f.axis, b.shapes[out]); ok && b.Values[out].Shape[axis].Kind == graph.ExprInt {
				if f, ok = f.scaled(times); ok {
					b.shardings[out] = f.along(axis)
				}
			}
		}
	case graph.OpTranspose:
		if f := b.inputSharding(n.In[0]); f.isSharded() {
			b.shardings[out] = f.along(slices.Index(n.Attrs.Perm, f.axis))
		}
	case graph.OpLayerNorm, graph.OpRMSNorm, graph.OpLowRank:
		if f := b.inputSharding(n.In[0]); f.axis != last {
			b.shardings[out] = f
		}
	case graph.OpRoPE:
		const heads = 2
		if f := b.inputSharding(n.In[0]); f.axis == heads {
			b.shardings[out] = f
		}
	case graph.OpConcat:
		if f := b.firstSharded(n.In, -1); f.axis != n.Attrs.Axis {
			b.shardings[out] = f
		} else if b.sums {
			b.shardings[out] = b.concatSharding(n)
		}
	case graph.OpLowRankAdd, graph.OpCast, graph.OpScale, graph.OpSiLU, graph.OpGELUTanh, graph.OpGELU, graph.OpTanh, graph.OpSigmoid, graph.OpReLU:
		b.shardings[out] = b.inputSharding(n.In[0])
	case graph.OpAdd, graph.OpMul, graph.OpModulate, graph.OpGatedAdd:
		for _, id := range n.In {
			if f := b.inputSharding(id); f.isSharded() && !b.shardings[out].isSharded() && b.shapes[id].Equal(b.shapes[out]) {
				b.shardings[out] = f
			}
		}
	}
}

// inputSharding returns the sharding that a value's readers see. Partial sums count as replicated, because
// they are reduced before they are read.
func (b *block) inputSharding(id graph.ValueID) sharding {
	if f := b.shardings[id]; f.isSharded() {
		return f
	}
	return replicated
}

// concatSharding returns the sharding of a concat along the axis on which all of its inputs are sharded.
// The result is replicated if an input is sharded differently, or is missing on some rank.
func (b *block) concatSharding(n *graph.Node) sharding {
	out, at := sharding{axis: n.Attrs.Axis}, int64(0)
	for _, id := range n.In {
		f := b.inputSharding(id)
		if f.axis != n.Attrs.Axis {
			return replicated
		}
		if out.spans == nil {
			out.spans = make([][]Span, len(f.spans))
		}
		for r, spans := range f.spans {
			if len(spans) == 0 {
				return replicated
			}
			for _, s := range spans {
				out.spans[r] = append(out.spans[r], Span{at + s.First, at + s.End})
			}
		}
		at += b.shapes[id][n.Attrs.Axis]
	}
	return out
}

// firstSharded returns the sharding of the first input that is sharded along axis, or along any axis if
// axis is -1. The result is replicated if there is none.
func (b *block) firstSharded(in []graph.ValueID, axis int) sharding {
	for _, id := range in {
		if f := b.inputSharding(id); f.isSharded() && (axis < 0 || f.axis == axis) {
			return f
		}
	}
	return replicated
}

func (b *block) shardSplit(n *graph.Node) {
	f, at := b.inputSharding(n.In[0]), int64(0)
	for _, id := range n.Out {
		to := f
		size := b.shapes[id][n.Attrs.Axis]
		if f.axis == n.Attrs.Axis {
			to.spans = make([][]Span, len(f.spans))
			for r := range f.spans {
				to.spans[r] = clipSpans(f.spans[r], Span{at, at + size})
			}
		}
		b.shardings[id] = to
		at += size
	}
}

// requiredSharding returns the sharding in which a node reads input k.
func (b *block) requiredSharding(n *graph.Node, k int) sharding {
	in, out := b.shapes[n.In[k]], b.shapes[n.Out[0]]
	f := b.shardings[n.Out[0]]
	switch {
	case f.axis == partialSums:
		return b.shardings[n.In[0]]
	case !f.isSharded():
		return replicated
	case n.Op == graph.OpConcat && f.axis == n.Attrs.Axis:
		return b.shardings[n.In[k]]
	}
	switch n.Op {
	case graph.OpLinear:
		return replicated
	case graph.OpReshape, graph.OpTranspose, graph.OpSplit:
		return b.shardings[n.In[0]]
	case graph.OpAttention:
		if k == 3 {
			return replicated
		}
		return f
	case graph.OpRoPE, graph.OpLowRank:
		if k > 0 {
			return replicated
		}
		return f
	case graph.OpLowRankAdd:
		if k > 0 && f.axis == len(out)-1 { // after a per-head norm, both inputs are sharded by heads
			return replicated
		}
		return f
	case graph.OpModulate, graph.OpGatedAdd:
		if len(in) < len(out) { // one vector per item of the batch
			switch f.axis {
			case 0:
				return f
			case 1:
				return replicated
			}
			return f.along(1)
		}
		return f
	}
	if in[f.axis] == 1 && out[f.axis] > 1 { // it is broadcast
		return replicated
	}
	return f
}

// gathersInput reports whether a node needs other ranks' parts of input k.
func (b *block) gathersInput(n *graph.Node, k int) bool {
	f := b.shardings[n.In[k]]
	return f.needsGather() && !f.equal(b.requiredSharding(n, k))
}

// assignSteps assigns each node to the latest possible step, so that little data passes between steps.
// Step-invariant nodes get their own steps, before the others.
func (b *block) assignSteps() {
	b.step = make([]int, len(b.Nodes))
	b.invariantSteps = b.assignStepsFrom(true, 0)
	b.steps = b.assignStepsFrom(false, b.invariantSteps)
}

// isInvariant reports whether a value is computed by a step-invariant node that is worth caching.
func (b *block) isInvariant(id graph.ValueID) bool {
	return b.producer[id] >= 0 && b.invariant[b.producer[id]]
}

// assignStepsFrom assigns either the step-invariant nodes or the other nodes to steps, starting at first.
// It returns the next unused step.
func (b *block) assignStepsFrom(invariant bool, first int) (next int) {
	earliest := slices.Repeat([]int{first}, len(b.Values))
	after := func(id graph.ValueID, gathered bool) int {
		if gathered && b.isInvariant(id) == invariant {
			return earliest[id] + 1
		}
		return earliest[id]
	}
	last := first - 1
	for i := range b.Nodes {
		if b.invariant[i] != invariant {
			continue
		}
		n, at := &b.Nodes[i], first
		for k, id := range n.In {
			at = max(at, after(id, b.gathersInput(n, k)))
		}
		for _, id := range n.Out {
			earliest[id] = at
		}
		if invariant {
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
	if invariant { // keep the values that other nodes read, and the outputs
		for i := range b.Nodes {
			if !b.invariant[i] {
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
			last = max(last, after(id, b.shardings[id].needsGather()))
		}
		for _, id := range b.Outputs {
			before(id, last, b.shardings[id].needsGather())
		}
	}
	for i := range slices.Backward(b.Nodes) {
		if b.invariant[i] != invariant {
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
			before(id, at, b.gathersInput(n, k))
		}
	}
	return last + 1
}

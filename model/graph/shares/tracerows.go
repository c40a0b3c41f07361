// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package shares

import (
	"fmt"
	"slices"

	"github.com/distorch/distorch/model/graph"
)

// block is a graph whose values are each known to be partitioned by tokens (they have rows) or replicated.
type block struct {
	*graph.Graph
	values       []value
	producer     []int    // by value: the node that computes it, or -1 for inputs and constants
	isExchanged  []bool   // by value: an attention needs the rows of all members
	byHeads      bool     // attention is partitioned by heads, so queries are exchanged too
	isCoded      bool     // codes are exchanged, and each member computes the isExchanged values from them
	isScheduled  bool     // isExchanged was copied from the workload's schedule
	travelNames  []string // by output: its name as a travelling value, or ""
	outputTokens []rows   // by output: the rows that its reader expects, or nil if unspecified
}

// traceRows finds the values of a graph that have one row per token. streams gives the rows of the inputs
// by name. The optional given lists the rows that the readers of the outputs expect. heads is set if
// attention is partitioned by heads.
func traceRows(g *graph.Graph, dims graph.Dims, heads bool, streams map[string]rows, given ...rows) (*block, error) {
	b := &block{Graph: g, outputTokens: given, byHeads: heads, values: make([]value, len(g.Values)), producer: make([]int, len(g.Values)), isExchanged: make([]bool, len(g.Values))}
	b.isCoded = slices.ContainsFunc(g.Nodes, isEncode)
	for i, v := range g.Values {
		b.producer[i] = -1
		b.values[i] = value{name: v.Name, kind: v.Kind}
		for _, e := range v.Shape {
			n, err := e.Eval(dims)
			if err != nil {
				return nil, err
			}
			b.values[i].shape = append(b.values[i].shape, n)
			b.values[i].symbolic = append(b.values[i].symbolic, e.Kind != graph.ExprInt)
		}
	}
	for _, id := range g.Inputs {
		b.values[id].rows = streams[g.Values[id].Name]
	}
	for i := range g.Nodes {
		n := &g.Nodes[i]
		for _, id := range n.Out {
			b.producer[id] = i
		}
		if err := b.propagateRows(n); err != nil {
			return nil, fmt.Errorf("%s of %s: %w", n.Op, g.Values[n.Out[0]].Name, err)
		}
	}
	b.partitionReplicated()
	return b, nil
}

// propagateRows derives the rows of a node's outputs from the rows of its inputs.
func (b *block) propagateRows(n *graph.Node) error {
	from := -1 // the input with the most rows
	for k, id := range n.In {
		if r := b.values[id].rows; r != nil && (from < 0 || r.count() > b.values[n.In[from]].rows.count()) {
			from = k
		}
	}
	if from < 0 {
		return nil
	}
	switch n.Op {
	case graph.OpStateEncode:
		b.propagateEncode(n)
		return nil
	case graph.OpStateDecode:
		from = 1
	case graph.OpConcat:
		return b.propagateConcat(n, from)
	case graph.OpSplit:
		return b.propagateSplit(n)
	case graph.OpAttention:
		b.values[n.Out[0]].rows = b.values[n.In[0]].rows
		if b.needsExchange(n) {
			for _, k := range b.exchangedInputs(n) {
				b.isExchanged[b.exchangeSource(n.In[k])] = true
			}
		}
		return nil
	case graph.OpPatchify, graph.OpUnpatchify, graph.OpAllReduce:
		return fmt.Errorf("it combines several tokens into one")
	case graph.OpTake:
		if from > 0 {
			return fmt.Errorf("it may read any token")
		}
	}
	out := &b.values[n.Out[0]]
	out.rows = b.values[n.In[from]].rows
	return b.checkRowwise(n, out)
}

// checkRowwise returns an error unless a node processes each token independently and keeps the tokens
// contiguous.
func (b *block) checkRowwise(n *graph.Node, out *value) error {
	g, ok := out.grid(out.rows)
	if !ok {
		return fmt.Errorf("its tokens are not contiguous")
	}
	last := len(out.shape) - 1
	switch {
	case out.rows.count() == 0:
	case n.Op == graph.OpTranspose:
		if slices.ContainsFunc(n.Attrs.Perm[:g.axis+1], func(d int) bool { return n.Attrs.Perm[d] != d }) {
			return fmt.Errorf("it transposes the token axis")
		}
	case g.axis == last && (n.Op == graph.OpLinear || n.Op == graph.OpLayerNorm || n.Op == graph.OpRMSNorm || n.Op == graph.OpLowRank || n.Op == graph.OpLowRankAdd):
		return fmt.Errorf("it mixes tokens")
	}
	return nil
}

// isAlongTokens reports whether a concat or split works along the token axis instead of a feature axis.
func isAlongTokens(n *graph.Node, v *value) bool {
	g, _ := v.grid(v.rows)
	return n.Attrs.Axis <= g.axis
}

func (b *block) propagateConcat(n *graph.Node, from int) error {
	out, first := &b.values[n.Out[0]], &b.values[n.In[from]]
	if first.rows.count() > 0 && !isAlongTokens(n, first) {
		out.rows = first.rows
		return b.checkRowwise(n, out)
	}
	if elements(out.shape[:n.Attrs.Axis]) > 1 {
		return fmt.Errorf("it concatenates tokens along an inner axis")
	}
	out.rows = rows{}
	for _, id := range n.In {
		v := &b.values[id]
		if v.rows == nil && elements(v.shape) > 0 {
			return fmt.Errorf("%s is not a stream of tokens", v.name)
		}
		out.rows = out.rows.add(v.rows...)
	}
	return b.checkRowwise(n, out)
}

func (b *block) propagateSplit(n *graph.Node) error {
	in := &b.values[n.In[0]]
	total := in.rows.count()
	if total > 0 && !isAlongTokens(n, in) {
		for _, id := range n.Out {
			b.values[id].rows = in.rows
		}
		return nil
	}
	if elements(in.shape[:n.Attrs.Axis]) > 1 && total > 0 {
		return fmt.Errorf("it splits tokens along an inner axis")
	}
	at := int64(0)
	for _, id := range n.Out {
		v, count := &b.values[id], int64(0)
		if total > 0 {
			per := elements(in.shape) / total
			if elements(v.shape)%per != 0 {
				return fmt.Errorf("it splits inside a token")
			}
			count = elements(v.shape) / per
		}
		v.rows = in.rows.slice(at, count)
		at += count
	}
	return nil
}

// exchangeSource returns the value to send when all members need id. It looks back through reshapes,
// splits and repetitions of heads, because the receiver can redo them cheaply.
func (b *block) exchangeSource(id graph.ValueID) graph.ValueID {
	if b.isCoded { // K and V are not sent, and each chunk would redo that work
		return id
	}
	if b.isScheduled {
		for !b.isExchanged[id] {
			id = b.Nodes[b.producer[id]].In[0]
		}
		return id
	}
	for at := id; b.producer[at] >= 0; {
		n := &b.Nodes[b.producer[at]]
		from := n.In[0]
		switch {
		case b.producer[from] < 0:
			return id
		case n.Op == graph.OpReshape:
		case n.Op == graph.OpSplit && isAlongTokens(n, &b.values[from]), n.Op == graph.OpConcat && !slices.ContainsFunc(n.In, func(o graph.ValueID) bool { return o != from }):
			id = from
		default:
			return id
		}
		at = from
	}
	return id
}

// rowsRead returns the rows that a partitioned node reads of input k, or nil if it reads the whole input.
func (b *block) rowsRead(n *graph.Node, k int) rows {
	out, in := &b.values[n.Out[0]], &b.values[n.In[k]]
	if out.rows.count() == 0 && in.rows == nil {
		return nil // the output is empty, so the input needs no slicing
	}
	g, _ := out.grid(out.rows)
	slab := func() rows { return out.rows.slice(0, g.slab) }
	switch n.Op {
	case graph.OpAttention:
		if b.byHeads && b.needsExchange(n) {
			return nil // the member that computes a head does so for all tokens
		}
		if k == 0 {
			return out.rows
		}
		if k == 3 && elements(in.shape) > 0 {
			return slab()
		}
		return nil
	case graph.OpTake, graph.OpLowRank, graph.OpTimestepEmbedding:
		if k > 0 {
			return nil
		}
	case graph.OpModulate, graph.OpGatedAdd:
		if x := k == 0 || n.Op == graph.OpGatedAdd && k == 2; !x && g.axis > 0 {
			return nil
		}
	case graph.OpRoPE:
		if k > 0 {
			return slab()
		}
	case graph.OpAdd, graph.OpMul:
		if k > 0 && len(out.shape) == len(in.shape) && out.rows.count() > 0 {
			switch outer := elements(in.shape[:g.axis]); {
			case in.shape[g.axis] == 1 && out.shape[g.axis] > 1:
				return nil
			case outer < g.slabs:
				return slab()
			}
		}
	case graph.OpConcat:
		if isAlongTokens(n, out) {
			return b.concatInputRows(n, k)
		}
	case graph.OpSplit:
		if in.rows != nil {
			return in.rows
		}
	}
	return out.rows
}

// concatInputRows returns the rows that input k contributes to a concat along the token axis.
func (b *block) concatInputRows(n *graph.Node, k int) rows {
	out, at := &b.values[n.Out[0]], int64(0)
	per := elements(out.shape) / out.rows.count()
	for _, id := range n.In[:k] {
		at += elements(b.values[id].shape) / per
	}
	return out.rows.slice(at, elements(b.values[n.In[k]].shape)/per)
}

// partitionReplicated assigns rows to values that are computed from replicated values but only read by
// rows, such as RoPE tables. Each member then computes only its own rows of them.
func (b *block) partitionReplicated() {
	for i := len(b.Nodes) - 1; i >= 0; i-- {
		n := &b.Nodes[i]
		if b.values[n.Out[0]].rows != nil || slices.ContainsFunc(n.In, func(id graph.ValueID) bool { return b.values[id].rows != nil }) {
			continue
		}
		r := b.commonRowsRead(n.Out)
		if r.count() < 2 {
			continue
		}
		was := make([]rows, len(n.Out))
		ok := true
		for k, id := range n.Out {
			v := &b.values[id]
			was[k], v.rows = v.rows, r
			g, fit := v.grid(r)
			ok = ok && fit && g.slabs == 1 && b.checkRowwise(n, v) == nil && isPartitionable(n, g)
		}
		for k, id := range n.Out {
			if !ok {
				b.values[id].rows = was[k]
			}
		}
	}
}

// isPartitionable reports whether a node can be computed for a subset of its rows.
func isPartitionable(n *graph.Node, g grid) bool {
	switch n.Op {
	case graph.OpPatchify, graph.OpUnpatchify, graph.OpAllReduce, graph.OpAttention, graph.OpRoPE, graph.OpModulate, graph.OpGatedAdd:
		return false
	case graph.OpSplit:
		return n.Attrs.Axis > g.axis
	case graph.OpConcat:
		return n.Attrs.Axis >= g.axis && g.sub == 1
	}
	return true
}

// commonRowsRead returns the rows that all readers of the given values read. It returns nil if the readers
// differ or one reads a whole value.
func (b *block) commonRowsRead(ids []graph.ValueID) (all rows) {
	for i := range b.Nodes {
		n := &b.Nodes[i]
		for k, id := range n.In {
			if !slices.Contains(ids, id) {
				continue
			}
			if b.values[n.Out[0]].rows == nil {
				return nil
			}
			r := b.rowsRead(n, k)
			if r == nil || all != nil && !slices.Equal(all, r) {
				return nil
			}
			all = r
		}
	}
	for k, id := range b.Outputs {
		if !slices.Contains(ids, id) {
			continue
		}
		if k >= len(b.outputTokens) || b.outputTokens[k] == nil || all != nil && !slices.Equal(all, b.outputTokens[k]) {
			return nil
		}
		all = b.outputTokens[k]
	}
	return all
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package shares

import (
	"slices"

	"github.com/distorch/distorch/model/graph"
)

// Kind is what a piece of a block is for.
type Kind uint8

// The kinds, in the order in which a member runs them.
const (
	Once  Kind = iota // whole values that Keys need
	Keys              // what others need
	Still             // what stays the same over the steps of a run, and is dear to make
	Aside             // all other whole values
	Rest              // what waits for nobody, and behind the last exchange all that is left
	Heads             // attention over the rows of all
	kinds
)

var kindNames = [kinds]string{"once", "keys", "still", "aside", "rest", "heads"}

// String is "keys".
func (k Kind) String() string { return kindNames[k] }

// Step is a kind of piece and how often the block has exchanged rows before it.
type Step struct {
	Exchange int
	Kind     Kind
}

// dealt says to which step each node of a block belongs. It holds for all requests within
// the workload, so that weights stay where they are.
type dealt struct {
	of   []Step
	live []bool // nodes that something needs
	sent []bool // values of which everybody needs all rows
}

// gathers says whether a node attends to rows of others.
func (b *block) gathers(n *graph.Node) bool {
	return n.Op == graph.OpAttention && (b.values[n.In[1]].rows != nil || b.values[n.In[2]].rows != nil)
}

// exchanged are the inputs of an attention of which the rows of others are needed.
func (b *block) exchanged(n *graph.Node) (inputs []int) {
	for k := range 3 {
		if b.values[n.In[k]].rows != nil && (k > 0 || b.heads) {
			inputs = append(inputs, k)
		}
	}
	return inputs
}

// reads are the values that a node needs: of what it takes whole the sources.
func (b *block) reads(n *graph.Node) []graph.ValueID {
	if !b.gathers(n) {
		return n.In
	}
	out := slices.Clone(n.In)
	for _, k := range b.exchanged(n) {
		out[k] = b.source(out[k])
	}
	return out
}

// needs are the nodes that the outputs are made by, but those of tokens that are absent.
func (b *block) needs(absent func(rows) bool) []bool {
	needed := make([]bool, len(b.Nodes))
	for k, id := range b.Outputs {
		if k >= len(b.given) || !absent(b.given[k]) {
			b.visit([]graph.ValueID{id}, needed, func(i int, id graph.ValueID) bool { return !absent(b.values[id].rows) })
		}
	}
	return needed
}

// markNeededByOthers adds the nodes that a member computes for the tokens that it lacks. These
// are the keys and values that those tokens attend to, as LTX-2's sound does to the video. If
// heads are partitioned, they include the attention itself.
func (b *block) markNeededByOthers(needed, live []bool, absent func(rows) bool) {
	isPresent := func(_ int, id graph.ValueID) bool { return !absent(b.values[id].rows) }
	for i := range b.Nodes {
		n := &b.Nodes[i]
		if !live[i] || !b.gathers(n) {
			continue
		}
		needed[i] = needed[i] || b.heads
		for k, id := range b.reads(n) {
			if b.heads || slices.Contains(b.exchanged(n), k) {
				b.visit([]graph.ValueID{id}, needed, isPresent)
			}
		}
	}
}

// visit marks the nodes that values are made by, as far as enter lets it.
func (b *block) visit(ids []graph.ValueID, seen []bool, enter func(node int, id graph.ValueID) bool) {
	for left := slices.Clone(ids); len(left) > 0; {
		id := left[len(left)-1]
		left = left[:len(left)-1]
		if i := b.maker[id]; i >= 0 && !seen[i] && enter(i, id) {
			seen[i] = true
			left = append(left, b.reads(&b.Nodes[i])...)
		}
	}
}

// deal gives each node its step.
func (b *block) deal(steady graph.Steady) dealt {
	d := dealt{of: make([]Step, len(b.Nodes)), live: b.needs(func(rows) bool { return false }), sent: b.asked}
	level := make([]int, len(b.values))
	for i := range b.Nodes {
		n := &b.Nodes[i]
		for _, id := range b.reads(n) {
			d.of[i].Exchange = max(d.of[i].Exchange, level[id])
		}
		for _, id := range n.Out {
			level[id] = d.of[i].Exchange
			if b.gathers(n) {
				level[id]++
			}
		}
	}
	early := make([]bool, len(b.Nodes))
	for id, asked := range b.asked {
		if asked && b.maker[id] >= 0 {
			b.visit([]graph.ValueID{graph.ValueID(id)}, early, func(i int, _ graph.ValueID) bool {
				return d.of[i].Exchange == level[id] && !b.gathers(&b.Nodes[i])
			})
		}
	}
	still := steady.Dear(b.Graph)
	for i := range b.Nodes {
		n := &b.Nodes[i]
		switch whole := b.values[n.Out[0]].rows == nil; {
		case b.gathers(n):
			d.of[i].Kind = Heads
		case still[i] && !early[i] && (whole || b.given != nil):
			d.of[i].Kind = Still
		case early[i] && whole:
			d.of[i].Kind = Once
		case early[i]:
			d.of[i].Kind = Keys
		case whole:
			d.of[i].Kind = Aside
		default:
			d.of[i].Kind = Rest
		}
	}
	return d
}

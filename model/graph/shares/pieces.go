// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package shares

import (
	"cmp"
	"slices"

	"github.com/distorch/distorch/model/graph"
)

// Kind is the purpose of a piece of a block.
type Kind uint8

// The kinds, in the order in which a member runs them.
const (
	Once       Kind = iota // replicated values that Keys needs
	Keys                   // values that other members need
	Invariant              // expensive step-invariant values
	Replicated             // all other replicated values
	Rest                   // work that does not wait for other members, including all work after the last exchange
	Project                // with a coded state: decoding, and K and V, which each member computes for all rows
	Heads                  // attention over the rows of all members
	kinds
)

var kindNames = [kinds]string{"once", "keys", "still", "aside", "rest", "project", "heads"}

// String returns the kind's name in lower case, such as "keys".
func (k Kind) String() string { return kindNames[k] }

// Step identifies a piece of a block by its kind and by the number of exchanges before it.
type Step struct {
	Exchange int
	Kind     Kind
}

// compare orders steps as a member runs them.
func (at Step) compare(o Step) int {
	return cmp.Or(cmp.Compare(at.Exchange, o.Exchange), cmp.Compare(at.Kind, o.Kind))
}

// schedule assigns each node of a block to a step. It is the same for all requests within the workload, so
// that weights never have to move.
type schedule struct {
	stepOf []Step
	live   []bool // by node: some output depends on it
	sent   []bool // by value: every member needs all of its rows
	// recomputed marks, by node, the nodes whose step does not apply. See findRecomputed. It is nil unless the cut is
	// sharded.
	recomputed []bool
}

// needsExchange reports whether a node is an attention over other members' rows.
func (b *block) needsExchange(n *graph.Node) bool {
	return n.Op == graph.OpAttention && (b.values[n.In[1]].rows != nil || b.values[n.In[2]].rows != nil)
}

// exchangedInputs returns the indices of an attention's inputs for which it needs other members' rows.
func (b *block) exchangedInputs(n *graph.Node) (inputs []int) {
	for k := range 3 {
		if b.values[n.In[k]].rows != nil && (k > 0 || b.byHeads) {
			inputs = append(inputs, k)
		}
	}
	return inputs
}

// dependencies returns the inputs of a node, with each exchanged input replaced by the value that is sent.
func (b *block) dependencies(n *graph.Node) []graph.ValueID {
	if !b.needsExchange(n) {
		return n.In
	}
	out := slices.Clone(n.In)
	for _, k := range b.exchangedInputs(n) {
		out[k] = b.exchangeSource(out[k])
	}
	return out
}

// neededNodes marks the nodes on which the outputs depend, ignoring values whose tokens are absent.
func (b *block) neededNodes(absent func(rows) bool) []bool {
	needed := make([]bool, len(b.Nodes))
	for k, id := range b.Outputs {
		if k >= len(b.outputTokens) || !absent(b.outputTokens[k]) {
			b.markProducers([]graph.ValueID{id}, needed, func(i int, id graph.ValueID) bool { return !absent(b.values[id].rows) })
		}
	}
	return needed
}

// markNeededByOthers adds the nodes that a member computes for the tokens that it lacks. These are the
// keys and values that such tokens attend to, as LTX-2's audio does to the video. If heads are
// partitioned, they include the attention itself.
func (b *block) markNeededByOthers(needed, live []bool, absent func(rows) bool) {
	isPresent := func(_ int, id graph.ValueID) bool { return !absent(b.values[id].rows) }
	for i := range b.Nodes {
		n := &b.Nodes[i]
		if !live[i] || !b.needsExchange(n) {
			continue
		}
		needed[i] = needed[i] || b.byHeads
		for k, id := range b.dependencies(n) {
			if b.byHeads || slices.Contains(b.exchangedInputs(n), k) {
				b.markProducers([]graph.ValueID{id}, needed, isPresent)
			}
		}
	}
}

// markProducers marks in seen the nodes on which the given values depend. It stops at nodes that enter
// rejects.
func (b *block) markProducers(ids []graph.ValueID, seen []bool, enter func(node int, id graph.ValueID) bool) {
	for left := slices.Clone(ids); len(left) > 0; {
		id := left[len(left)-1]
		left = left[:len(left)-1]
		if i := b.producer[id]; i >= 0 && !seen[i] && enter(i, id) {
			seen[i] = true
			left = append(left, b.dependencies(&b.Nodes[i])...)
		}
	}
}

// newSchedule returns a schedule with all nodes in the first step.
func (b *block) newSchedule() schedule {
	return schedule{stepOf: make([]Step, len(b.Nodes)), live: b.neededNodes(func(rows) bool { return false }), sent: b.isExchanged}
}

// assignSteps assigns each node to a step.
func (b *block) assignSteps(steady graph.StepInvariants) schedule {
	d := b.newSchedule()
	level := make([]int, len(b.values))
	for i := range b.Nodes {
		n := &b.Nodes[i]
		for _, id := range b.dependencies(n) {
			d.stepOf[i].Exchange = max(d.stepOf[i].Exchange, level[id])
		}
		for _, id := range n.Out {
			level[id] = d.stepOf[i].Exchange
			if b.needsExchange(n) {
				level[id]++
			}
		}
	}
	early := make([]bool, len(b.Nodes))
	for id, isExchanged := range b.isExchanged {
		if isExchanged && b.producer[id] >= 0 {
			b.markProducers([]graph.ValueID{graph.ValueID(id)}, early, func(i int, _ graph.ValueID) bool {
				return d.stepOf[i].Exchange == level[id] && !b.needsExchange(&b.Nodes[i])
			})
		}
	}
	still := steady.WorthCaching(b.Graph)
	for i := range b.Nodes {
		n := &b.Nodes[i]
		switch whole := b.values[n.Out[0]].rows == nil; {
		case b.needsExchange(n):
			d.stepOf[i].Kind = Heads
		case still[i] && !early[i] && (whole || b.outputTokens != nil):
			d.stepOf[i].Kind = Invariant
		case early[i] && whole:
			d.stepOf[i].Kind = Once
		case early[i]:
			d.stepOf[i].Kind = Keys
		case whole:
			d.stepOf[i].Kind = Replicated
		default:
			d.stepOf[i].Kind = Rest
		}
	}
	return d
}

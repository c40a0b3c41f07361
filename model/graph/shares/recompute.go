// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package shares

import (
	"slices"

	"github.com/distorch/distorch/model/graph"
)

// This file reduces the values that a sharded member stores between the pieces of a block. Cheap values are recomputed
// by each piece that reads them (rematerialisation), and the others reuse the memory of values that are no longer read.

// findRecomputed marks the nodes that each piece computes again for its own chunk. They have no weights, and their only
// inputs with rows are the block's own. LTX-2 has ten such values of about the size of its state: the modulation of
// each token, and tables for RoPE.
func (b *block) findRecomputed(d schedule) []bool {
	isStored := make([]bool, len(b.Nodes))
	keep := slices.Clone(b.Outputs)
	for i := range b.Nodes {
		if d.stepOf[i].Kind == Heads { // Its piece has the rows of all members.
			keep = append(keep, b.Nodes[i].In...)
		}
	}
	for _, id := range keep {
		if by := b.producer[id]; by >= 0 {
			isStored[by] = true
		}
	}
	recomputed := make([]bool, len(b.Nodes))
	needsStoredRows := func(id graph.ValueID) bool {
		by := b.producer[id]
		return by >= 0 && b.values[id].rows != nil && !recomputed[by]
	}
	for i := range b.Nodes {
		n := &b.Nodes[i]
		isCheap := len(n.Weights) == 0 && n.Op != graph.OpAttention
		recomputed[i] = isCheap && d.live[i] && d.stepOf[i].Kind == Rest && !isStored[i] && !slices.ContainsFunc(n.In, needsStoredRows)
	}
	return recomputed
}

// isRecomputed reports whether a node belongs to each piece that reads its result. node may be -1, for an input.
func (d *schedule) isRecomputed(node int) bool {
	return d.recomputed != nil && node >= 0 && d.recomputed[node]
}

// nodesOf marks the nodes that the piece of a step computes.
func (b *block) nodesOf(d schedule, at Step) []bool {
	nodes := make([]bool, len(b.Nodes))
	for i := range b.Nodes {
		if d.live[i] && d.stepOf[i] == at && !d.isRecomputed(i) {
			nodes[i] = true
			b.markProducers(b.Nodes[i].In, nodes, func(by int, _ graph.ValueID) bool { return d.isRecomputed(by) })
		}
	}
	return nodes
}

// lastReaders returns the last step that reads each value.
func (b *block) lastReaders(d schedule) []Step {
	last := make([]Step, len(b.values))
	for _, at := range d.steps() {
		for i, isComputed := range b.nodesOf(d, at) {
			if !isComputed {
				continue
			}
			for _, id := range b.dependencies(&b.Nodes[i]) {
				last[id] = at
			}
		}
	}
	return last
}

// lateSlot is a range of Late that holds values of the same tokens and width, one after another.
type lateSlot struct {
	value     graph.ValueID // its first value
	busyUntil Step          // the last step that reads its latest value
}

// putReusing places a value in Late until step last has read it. The value takes the range of an earlier one that is no
// longer read, if both have the same tokens and width. A smaller request therefore never needs more memory.
func (s *sizedBlock) putReusing(id graph.ValueID, last Step) {
	v, made := &s.values[id], s.schedule.stepOf[s.producer[id]]
	for i := range s.lateSlots {
		slot := &s.lateSlots[i]
		old := &s.values[slot.value]
		hasSameLayout := v.rows != nil && slices.Equal(old.rows, v.rows) && old.kind == v.kind && elements(old.shape) == elements(v.shape)
		if hasSameLayout && slot.busyUntil.compare(made) < 0 {
			s.places[id], slot.busyUntil = s.places[slot.value], last
			return
		}
	}
	s.put(id, Late, 1)
	s.lateSlots = append(s.lateSlots, lateSlot{id, last})
}

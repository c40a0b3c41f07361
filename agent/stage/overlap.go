// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage

import (
	"cmp"
	"slices"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/offload"
	"github.com/distorch/distorch/model/tensor"
)

// overlap is the weights that a launch takes over from one launch of the previous stage.
type overlap struct {
	old     *launch // its buffer is nil once it has been taken over or evicted
	weights []int   // indices in the new launch
	moves   []move
	// rows has the parts of further weights, by index. Other overlaps may have the rest of them.
	rows map[int][]move
}

// overlaps locates the weights of a stage that is being loaded in the buffers of the previous stage.
// The zero value is empty.
type overlaps struct {
	of    map[*launch][]overlap // by new launch
	users map[*launch]int       // by previous launch: the new launches that still need it
}

// weightSource is a buffer from which a launch copies weights.
type weightSource struct {
	buffer engine.Buffer
	moves  []move
}

// markKept marks the weights of l that the previous stage still holds, and returns their sources.
func (x overlaps) markKept(l *launch) (sources []weightSource) {
	for _, o := range x.of[l] {
		if o.old.resident == nil {
			continue
		}
		for _, i := range o.weights {
			l.weights[i].Kept = true
		}
		moves := slices.Clone(o.moves)
		for i, rows := range o.rows {
			isLost := func(o overlap) bool { return o.rows[i] != nil && o.old.resident == nil }
			if !slices.ContainsFunc(x.of[l], isLost) {
				l.weights[i].Kept, moves = true, append(moves, rows...)
			}
		}
		sources = append(sources, weightSource{o.old.resident, moves})
	}
	return sources
}

// drop forgets the overlaps of l, and frees the previous launches that no other launch needs.
func (x overlaps) drop(l *launch) {
	for _, o := range x.of[l] {
		if x.users[o.old]--; x.users[o.old] == 0 {
			o.old.freeWeights()
		}
	}
	delete(x.of, l)
}

// previousLaunches returns the previous stage's launches that hold weights in this stage's form.
func (st *Stage) previousLaunches() (held []*launch) {
	prev := st.cfg.Previous
	if prev == nil || prev.session != st.session || prev.cfg.Stored != st.cfg.Stored || prev.cfg.Storage != st.cfg.Storage || !prev.choice.PacksLike(st.choice) {
		return nil
	}
	for i := range prev.launches {
		if l := &prev.launches[i]; l.resident != nil {
			held = append(held, l)
		}
	}
	return held
}

// findOverlaps matches the stage's weights with those of the previous stage, and frees the previous
// launches whose buffers are of no use.
func (st *Stage) findOverlaps() overlaps {
	if st.cfg.Previous == nil {
		return overlaps{}
	}
	holders := map[string][]*launch{} // by weight
	ranges := map[string][]rowRange{} // by whole weight
	for _, old := range st.previousLaunches() {
		for i := range old.weights {
			holders[old.weights[i].Name] = append(holders[old.weights[i].Name], old)
			whole, rows := rowsOf(old, i)
			ranges[whole] = append(ranges[whole], rows)
		}
	}
	x := overlaps{of: map[*launch][]overlap{}, users: map[*launch]int{}}
	for i := range st.launches {
		l := &st.launches[i]
		for _, old := range l.candidates(holders) {
			if o := st.match(l, old); len(o.weights) > 0 {
				x.of[l] = append(x.of[l], o)
			}
		}
		x.of[l] = st.matchRows(l, ranges, x.of[l])
		for _, o := range x.of[l] {
			x.users[o.old]++
		}
		l.clearKept()
	}
	st.recycleBuffers(x)
	for i := range st.cfg.Previous.launches {
		if old := &st.cfg.Previous.launches[i]; x.users[old] == 0 {
			old.freeWeights()
		}
	}
	return x
}

// recycleBuffers gives each new recorded block an unused device buffer of its size, as an overlap without
// weights. ControlNets of one architecture have equal blocks, and overwriting a buffer is much faster
// than freeing it and faulting in a new one.
func (st *Stage) recycleBuffers(x overlaps) {
	unused := map[tensor.Bytes][]*launch{}
	for _, old := range st.previousLaunches() {
		if size := old.resident.Bytes(); x.users[old] == 0 && old.rest.Kind == offload.Device {
			unused[size] = append(unused[size], old)
		}
	}
	for i := range st.launches {
		l := &st.launches[i]
		size := st.storedBytes(l, offload.Rest{Kind: offload.Device})
		if fitting := unused[size]; len(fitting) > 0 && len(x.of[l]) == 0 && l.Segment.Recorded() != nil {
			x.of[l], x.users[fitting[0]], unused[size] = []overlap{{old: fitting[0]}}, 1, fitting[1:]
		}
	}
}

// candidates returns the previous launches from which l may take weights, the one with the most
// first. A sequence-parallel stage and another block table group the same weights differently.
func (l *launch) candidates(holders map[string][]*launch) (all []*launch) {
	common := map[*launch]int{}
	for i := range l.weights {
		for _, old := range holders[l.weights[i].Name] {
			if common[old]++; common[old] == 1 {
				all = append(all, old)
			}
		}
	}
	slices.SortStableFunc(all, func(a, b *launch) int { return cmp.Compare(common[b], common[a]) })
	return all
}

// match marks the unmarked weights of l that old has too, and returns their offsets.
func (st *Stage) match(l, old *launch) overlap {
	o := overlap{old: old}
	at, isPlaced := st.weightOffsets(l)
	was, wasPlaced := st.cfg.Previous.weightOffsets(old)
	if !isPlaced || !wasPlaced {
		return o
	}
	index := make(map[string]int, len(old.weights))
	for k := range old.weights {
		index[old.weights[k].Name] = k
	}
	for i := range l.weights {
		w := &l.weights[i]
		k, ok := index[w.Name]
		if !ok || w.Kept || !w.Shape.Equal(old.weights[k].Shape) || !st.isSameWeight(l, old, i, k) {
			continue
		}
		from, n := was(k)
		if to, size := at(i); size == n {
			w.Kept = true
			o.weights, o.moves = append(o.weights, i), append(o.moves, move{from, to, n})
		}
	}
	o.moves = coalesce(o.moves)
	return o
}

// isSameWeight reports whether weight i of l and weight k of old have the same bytes in their common
// rows. Both are the same weight of the model, or ranges of its rows.
// The caller of Load guarantees that files with the same id have the same content.
func (st *Stage) isSameWeight(l, old *launch, i, k int) bool {
	w, o, prev := &l.weights[i], &old.weights[k], &st.cfg.Previous.cfg
	if w.DType != o.DType || l.Segment.Compute != old.Segment.Compute || w.Scale != o.Scale || w.InputScale != o.InputScale || l.formats[i] != old.formats[k] {
		return false
	}
	if !isPackedAlike(l.Segment, old.Segment, i, k) || st.packingOf(l, i).Form != st.cfg.Previous.packingOf(old, k).Form {
		return false
	}
	if !st.cfg.Checkpoint.derivesLike(&prev.Checkpoint, w.Name) {
		return false
	}
	now, before := st.cfg.Recorded, prev.Recorded
	if now == nil || before == nil {
		return now == before
	}
	file, _ := now.Source(w.Name) // a name has only the first digits of the file's id
	oldFile, _ := before.Source(w.Name)
	// A stored weight keeps its file's bytes, and is prepared for each use.
	return file == oldFile && (st.cfg.Stored || now.Preparation(w.Name) == before.Preparation(w.Name))
}

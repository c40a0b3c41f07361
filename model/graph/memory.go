// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/distorch/distorch/model/tensor"
)

// storage is a buffer that holds the value that owns it and any views into it.
type storage struct {
	owner  ValueID // identifies the storage
	space  Space
	index  int
	bytes  tensor.Bytes
	first  int // step that first writes it
	last   int // step that last touches it
	offset tensor.Bytes
}

// memoryPlanner assigns a memory location to every value of a segment.
//
// A backward pass decides which values are written directly into the concat or output that consumes them.
// A forward pass turns splits and reshapes into views where strides allow. It also lets an element-wise or
// row-wise step overwrite an input that is dead afterwards. Every other value gets its own storage.
// Finally, the storages in the arena are packed by lifetime.
type memoryPlanner struct {
	seg       *Segment
	keep      bool  // all values live until the segment ends
	producer  []int // by value: the step that computes it, or -1 for inputs and constants
	lastUse   []int // by value
	storageOf []int // by value: an index in storages, or -1 until assigned
	storages  []storage
}

// planMemory assigns a location to every value and counts the segment's cost. If bound is not nil, it is
// the same segment at dimensions that are at least as large. Its offsets are used if the arena would
// otherwise be larger than its own. keep disables all reuse of memory.
func (s *Segment) planMemory(bound *Segment, keep bool) error {
	p := &memoryPlanner{seg: s, keep: keep}
	s.RetainsValues = keep
	p.initialise()
	for i := range slices.Backward(s.Steps) {
		if !s.Steps[i].Skipped {
			p.placeInputsInOutput(i)
		}
	}
	for i := range s.Steps {
		if !s.Steps[i].Skipped {
			p.placeOutputs(i)
		}
	}
	p.computeLifetimes()
	s.Arena = p.pack()
	p.applyOffsets()
	if bound != nil && s.Arena > bound.Arena {
		return p.adoptOffsets(bound)
	}
	return s.countCost()
}

func (p *memoryPlanner) initialise() {
	s := p.seg
	n := len(s.Values)
	p.producer, p.lastUse, p.storageOf = make([]int, n), make([]int, n), make([]int, n)
	for i := range n {
		p.producer[i], p.lastUse[i], p.storageOf[i] = -1, -1, -1
	}
	for i, st := range s.Steps {
		if st.Skipped {
			continue
		}
		for _, id := range st.In {
			p.lastUse[id] = i
		}
		for _, id := range st.Out {
			p.producer[id] = i
			p.lastUse[id] = max(p.lastUse[id], i)
		}
	}
	for i, id := range s.Inputs {
		p.allocate(id, SpaceInput, i)
	}
	for i, id := range s.Constants {
		p.allocate(id, SpaceConstant, i)
	}
	for i, id := range s.Outputs {
		p.allocate(id, SpaceOutput, i)
		p.lastUse[id] = len(s.Steps)
	}
}

// allocate gives a value its own contiguous storage.
func (p *memoryPlanner) allocate(id ValueID, space Space, index int) {
	v := &p.seg.Values[id]
	p.storageOf[id] = len(p.storages)
	p.storages = append(p.storages, storage{owner: id, space: space, index: index, bytes: v.Bytes})
	v.Place = Place{Space: space, Index: index, Strides: rowMajor(v.Shape)}
}

// alias places a value inside an existing storage.
func (p *memoryPlanner) alias(id ValueID, store int, offset tensor.Bytes, strides []int64) {
	st := &p.storages[store]
	p.storageOf[id] = store
	p.seg.Values[id].Place = Place{Space: st.space, Index: st.index, Offset: offset, Strides: strides}
}

// placeInputsInOutput lets the producers of step i's inputs write directly into its output. It applies to
// a concat, and to a step that only renames and whose output is already placed. placeOutputs places the
// remaining values.
func (p *memoryPlanner) placeInputsInOutput(i int) {
	s := p.seg
	st := &s.Steps[i]
	if st.Op != OpConcat && !p.onlyRenames(st) {
		return
	}
	out := st.Out[0]
	if p.storageOf[out] < 0 {
		if st.Op != OpConcat {
			return
		}
		p.allocate(out, SpaceArena, 0)
	}
	whole := s.Values[out].Place
	if st.Op != OpConcat {
		in := st.In[0]
		strides, ok := viewStrides(s.Values[out].Shape, whole.Strides, s.Values[in].Shape)
		if ok && p.isMovable(in, strides) {
			p.alias(in, p.storageOf[out], whole.Offset, strides)
		}
		return
	}
	st.InPlace = make([]bool, len(st.In))
	offset := whole.Offset
	size := tensor.Bytes(s.Values[out].DType.Size())
	for j, in := range st.In {
		if p.isMovable(in, whole.Strides) {
			p.alias(in, p.storageOf[out], offset, slices.Clone(whole.Strides))
			st.InPlace[j] = true
		}
		offset += tensor.Bytes(s.Values[in].Shape[st.Attrs.Axis]*whole.Strides[st.Attrs.Axis]) * size
	}
}

// onlyRenames reports whether a step only changes a value's shape or name. It is then a reshape, or a cast
// to the dtype that the value already has.
func (p *memoryPlanner) onlyRenames(st *Step) bool {
	return st.Op == OpReshape || st.Op == OpCast && p.seg.Values[st.In[0]].DType == p.seg.Values[st.Out[0]].DType
}

// isMovable reports whether a value can be written inside another value, with the given strides. It must
// not be placed yet, and its producer must write elements instead of creating views. Operations that
// rearrange elements can write only contiguous results.
func (p *memoryPlanner) isMovable(id ValueID, strides []int64) bool {
	if p.storageOf[id] >= 0 || p.producer[id] < 0 {
		return false
	}
	by := p.seg.Steps[p.producer[id]].Op
	return by != OpSplit && (!operations[by].contiguous || slices.Equal(strides, rowMajor(p.seg.Values[id].Shape)))
}

// placeOutputs places the outputs of step i that have no location yet.
func (p *memoryPlanner) placeOutputs(i int) {
	st := &p.seg.Steps[i]
	switch {
	case st.Op == OpSplit:
		p.placeSplit(st)
		return
	case p.onlyRenames(st):
		p.placeRename(st)
		st.View = st.View || p.isEmpty(st.Out[0])
		return
	case st.Op == OpConcat:
		for j, in := range st.In {
			st.InPlace[j] = st.InPlace[j] || p.isEmpty(in)
		}
		st.View = !slices.Contains(st.InPlace, false)
		return
	}
	st.View = p.isEmpty(st.Out[0])
	for _, out := range st.Out {
		if p.storageOf[out] >= 0 {
			continue
		}
		if in, ok := p.findOverwritable(i, out); ok {
			v := p.seg.Values[in].Place
			p.alias(out, p.storageOf[in], v.Offset, slices.Clone(v.Strides))
			continue
		}
		p.allocate(out, SpaceArena, 0)
	}
}

func (p *memoryPlanner) isEmpty(id ValueID) bool { return slices.Contains(p.seg.Values[id].Shape, 0) }

func (p *memoryPlanner) placeSplit(st *Step) {
	s := p.seg
	in := st.In[0]
	whole := s.Values[in].Place
	offset := whole.Offset
	st.View = true
	for _, out := range st.Out {
		if p.storageOf[out] < 0 {
			p.alias(out, p.storageOf[in], offset, slices.Clone(whole.Strides))
		} else {
			st.View = st.View && p.isEmpty(out) // an output of the segment must be copied
		}
		offset += tensor.Bytes(s.Values[out].Shape[st.Attrs.Axis]*whole.Strides[st.Attrs.Axis]) * tensor.Bytes(s.Values[in].DType.Size())
	}
}

func (p *memoryPlanner) placeRename(st *Step) {
	s := p.seg
	in, out := st.In[0], st.Out[0]
	if p.storageOf[out] >= 0 {
		st.View = p.storageOf[out] == p.storageOf[in] && s.Values[out].Place.Offset == s.Values[in].Place.Offset
		return
	}
	strides, ok := viewStrides(s.Values[in].Shape, s.Values[in].Place.Strides, s.Values[out].Shape)
	if !ok {
		p.allocate(out, SpaceArena, 0)
		return
	}
	st.View = true
	p.alias(out, p.storageOf[in], s.Values[in].Place.Offset, strides)
}

// findOverwritable returns an input that step i may overwrite with its output. The input must fill a whole
// storage in the arena, and no view of that storage may be used afterwards.
func (p *memoryPlanner) findOverwritable(i int, out ValueID) (ValueID, bool) {
	if p.keep {
		return 0, false
	}
	s := p.seg
	st := &s.Steps[i]
	for _, at := range operations[st.Op].overwrites {
		in := st.In[at]
		store := p.storageOf[in]
		if p.storages[store].space != SpaceArena || s.Values[in].Bytes != p.storages[store].bytes ||
			s.Values[in].DType != s.Values[out].DType || !s.Values[in].Shape.Equal(s.Values[out].Shape) || !slices.Equal(s.Values[in].Place.Strides, rowMajor(s.Values[in].Shape)) {
			continue
		}
		if p.isFreeAfter(store, i) {
			return in, true
		}
	}
	return 0, false
}

// isFreeAfter reports whether step i reads a storage through exactly one operand, and no later step reads
// or writes it.
func (p *memoryPlanner) isFreeAfter(store, i int) bool {
	reads := 0
	for _, id := range p.seg.Steps[i].In {
		if p.storageOf[id] == store {
			reads++
		}
	}
	if reads != 1 {
		return false
	}
	for id, at := range p.storageOf {
		if at == store && (p.lastUse[id] > i || p.producer[id] >= i) {
			return false
		}
	}
	return true
}

// computeLifetimes sets each storage's lifetime to cover all values in it.
func (p *memoryPlanner) computeLifetimes() {
	for i := range p.storages {
		p.storages[i].first, p.storages[i].last = len(p.seg.Steps), -1
		if p.keep {
			p.storages[i].first, p.storages[i].last = -1, len(p.seg.Steps)
		}
	}
	for id, at := range p.storageOf {
		if at < 0 { // a value of a skipped step
			continue
		}
		st := &p.storages[at]
		st.first = min(st.first, p.producer[id])
		st.last = max(st.last, p.lastUse[id])
	}
}

// pack assigns offsets to the storages in the arena, and returns the arena's size. It is first-fit
// decreasing: the largest comes first, and each takes the lowest offset that is free during its lifetime.
func (p *memoryPlanner) pack() tensor.Bytes {
	order := make([]int, 0, len(p.storages))
	for i, st := range p.storages {
		if st.space == SpaceArena {
			order = append(order, i)
		}
	}
	slices.SortFunc(order, func(a, b int) int {
		x, y := p.storages[a], p.storages[b]
		return cmp.Or(cmp.Compare(y.bytes, x.bytes), cmp.Compare(x.first, y.first), cmp.Compare(x.owner, y.owner))
	})
	arena := tensor.Bytes(0)
	for n, i := range order {
		st := &p.storages[i]
		st.offset = p.lowestOffset(st, order[:n])
		arena = max(arena, st.offset+Aligned(st.bytes))
	}
	return arena
}

// Aligned rounds n up to a multiple of Align.
func Aligned(n tensor.Bytes) tensor.Bytes { return (n + Align - 1) / Align * Align }

// lowestOffset returns the lowest offset at which st overlaps no placed storage that is live at the same
// time.
func (p *memoryPlanner) lowestOffset(st *storage, placed []int) tensor.Bytes {
	type span struct{ from, to tensor.Bytes }
	var taken []span
	for _, i := range placed {
		if o := p.storages[i]; o.first <= st.last && st.first <= o.last {
			taken = append(taken, span{o.offset, o.offset + Aligned(o.bytes)})
		}
	}
	slices.SortFunc(taken, func(a, b span) int { return cmp.Compare(a.from, b.from) })
	at := tensor.Bytes(0)
	for _, t := range taken {
		if at+Aligned(st.bytes) <= t.from {
			break
		}
		at = max(at, t.to)
	}
	return at
}

// applyOffsets adds each storage's offset to the locations of its values.
func (p *memoryPlanner) applyOffsets() {
	for id := range p.seg.Values {
		if at := p.storageOf[id]; at >= 0 {
			p.seg.Values[id].Place.Offset += p.storages[at].offset
		}
	}
}

// adoptOffsets moves the storages to their offsets in bound, where each must be at least as large.
func (p *memoryPlanner) adoptOffsets(bound *Segment) error {
	s := p.seg
	for i := range p.storages {
		st := &p.storages[i]
		if st.space != SpaceArena {
			continue
		}
		o := bound.Values[st.owner]
		if st.bytes == 0 && o.Place.Space != SpaceArena {
			continue // a part of an empty cache
		}
		if o.Place.Space != SpaceArena || o.Bytes < st.bytes || o.Place.Offset%Align != 0 {
			return fmt.Errorf("value %q has a different memory layout than in the workload's program", o.Name)
		}
		delta := o.Place.Offset - st.offset
		st.offset = o.Place.Offset
		for id := range s.Values {
			if p.storageOf[id] == i {
				s.Values[id].Place.Offset += delta
			}
		}
	}
	s.Arena = bound.Arena
	return s.countCost()
}

// viewStrides returns the strides that present a tensor of shape from, with the given strides, in shape to
// without copying. ok is false if that is impossible. Extents of 1 get no special treatment, so that the
// result does not depend on the batch size.
func viewStrides(from tensor.Shape, strides []int64, to tensor.Shape) (out []int64, ok bool) {
	out = make([]int64, len(to))
	i, j := len(from)-1, len(to)-1
	for i >= 0 && j >= 0 {
		n, m := from[i], to[j]
		stride := strides[i]
		if n == m {
			out[j] = stride
			i, j = i-1, j-1
			continue
		}
		if n > m { // one dimension of from becomes several of to
			run := int64(1)
			for j >= 0 && run < n {
				out[j] = stride * run
				run *= to[j]
				j--
			}
			if run != n {
				return nil, false
			}
			i--
			continue
		}
		run := n // several dimensions of from become one of to
		for i--; i >= 0 && run < m; i-- {
			if strides[i] != stride*run {
				return nil, false
			}
			run *= from[i]
		}
		if run != m {
			return nil, false
		}
		out[j] = stride
		j--
	}
	for ; i >= 0; i-- {
		if from[i] != 1 {
			return nil, false
		}
	}
	for ; j >= 0; j-- {
		if to[j] != 1 {
			return nil, false
		}
		out[j] = 1
	}
	if len(out) > 0 && out[len(out)-1] != 1 {
		return nil, false
	}
	return out, true
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/offload"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// Retire frees everything of a replaced stage except its weights, which the next stage may take
// over. No forward may begin afterwards. It is for callers that allocate before Load.
func (st *Stage) Retire() {
	st.strip()
	st.freeRAMCopies(len(st.launches))
}

// strip is Retire, but keeps the copies in RAM of resident weights.
func (st *Stage) strip() {
	st.cfg.Keeper.remove(st)
	st.cache.Clear()
	st.moveMu.Lock() // the keeper may be evicting its weights
	defer st.moveMu.Unlock()
	st.mu.Lock()
	defer st.mu.Unlock()
	for i := range st.launches {
		if l := &st.launches[i]; l.resident == nil && l.ramCopy != nil {
			l.rest, l.resident, l.ramCopy = offload.Rest{Kind: offload.RAM}, l.ramCopy, nil
		}
	}
	st.release()
	st.freeBorrowedRAM()
}

// release frees everything except the weight buffers and their copies in RAM. The caller holds mu.
func (st *Stage) release() {
	st.drain(&st.issued)
	st.closeRing()
	for i := range st.launches {
		if l := &st.launches[i]; l.reader != nil {
			_ = l.reader.Close() // it was only read
			l.reader = nil
		}
	}
	st.hostMemory.Free()
	st.work.memory.Free()
	for _, c := range st.claims {
		c.Close()
	}
	if st.file != nil {
		_ = st.file.Close() // it was only read
	}
	st.claims, st.file = nil, nil
}

// freeWeights frees the buffer that holds the launch's weights, if it has one.
func (l *launch) freeWeights() {
	if l.resident != nil {
		l.resident.Free()
		l.resident = nil
	}
}

// moveUnchanged takes over the blocks whose bytes stay the same. It runs before the
// staging buffers are allocated, because a block that leaves the device makes the
// room for them. Each move can make room for another, so it repeats until no block
// fits. The remaining blocks are left to takeOver.
func (f *filler) moveUnchanged(ctx context.Context) error {
	var pending []*launch
	for i := range f.launches {
		l := &f.launches[i]
		switch old, isUnchanged := f.sameLayout(l); {
		case l.rest.Kind == offload.Remote || l.rest.Kind == offload.Disk:
			f.overlaps.drop(l)
		case isUnchanged && l.rest == old.rest:
			l.resident, old.resident = old.resident, nil
			l.ramCopy, old.ramCopy = old.ramCopy, nil
		case isUnchanged:
			pending = append(pending, l)
		}
	}
	if old := f.cfg.Previous; old != nil {
		old.freeRAMCopies(len(old.launches))
	}
	for len(pending) > 0 {
		i := slices.IndexFunc(pending, func(l *launch) bool { return f.freeWhileFilling().Fits(f.needAt(l)) })
		if i < 0 {
			return nil
		}
		if err := f.moveWhole(ctx, pending[i]); err != nil {
			return fmt.Errorf("move %s to %v: %w", pending[i].name(), pending[i].rest, err)
		}
		pending = slices.Delete(pending, i, i+1)
	}
	return nil
}

// sameLayout returns the previous stage's launch whose buffer has l's size and all their common
// weights at l's offsets, if no other launch needs that buffer. Otherwise old is nil. isUnchanged
// reports that it has all of l's weights.
func (f *filler) sameLayout(l *launch) (old *launch, isUnchanged bool) {
	all := f.overlaps.of[l]
	if len(all) != 1 || all[0].rows != nil {
		return nil, false
	}
	o := all[0]
	if o.old.resident == nil || f.overlaps.users[o.old] > 1 || f.storedBytes(l, l.rest) != o.old.resident.Bytes() || !isInPlace(o.moves) {
		return nil, false
	}
	return o.old, len(o.weights) == len(l.weights)
}

// clearKept resets the marks of markKept, so that a later Pack packs every weight.
func (l *launch) clearKept() {
	for i := range l.weights {
		l.weights[i].Kept = false
	}
}

// moveWhole copies an unchanged block to its new tier and frees the old buffer. If the
// allocation fails for lack of memory, the block is left to takeOver.
func (f *filler) moveWhole(ctx context.Context, l *launch) error {
	old := f.overlaps.of[l][0].old
	b, err := f.allocateAt(l)
	if errors.Is(err, engine.ErrNoMemory) {
		return nil
	}
	if err != nil {
		return err
	}
	l.resident = b
	defer old.freeWeights()
	// The copy must end before its source is freed, even if ctx is cancelled.
	if err := f.session.Wait(context.WithoutCancel(ctx), f.session.Fetch(b, 0, old.resident, 0, b.Bytes())); err != nil {
		return err
	}
	if f.cfg.KeepRAMCopies && l.rest.Kind == offload.Device && old.rest.Kind == offload.RAM {
		l.ramCopy, old.resident = old.resident, nil
	}
	return context.Cause(ctx)
}

// move is bytes of the previous stage's launch that this one's has too.
type move struct {
	from, to, n tensor.Bytes
}

// takeOver allocates l.resident, fills it with the weights that the previous stage has, and reads
// the others. If the layout stays the same, it overwrites the changed weights in the old buffer and
// allocates nothing. It returns false, with an empty buffer, if the previous stage has none of the
// weights.
func (f *filler) takeOver(ctx context.Context, l *launch) (taken bool, err error) {
	defer f.overlaps.drop(l)
	defer l.clearKept()
	f.makeRoomFor(offload.Need{}) // for Pack
	if old, _ := f.sameLayout(l); old != nil && old.rest == l.rest && !isPooled(old.resident) {
		sources := f.overlaps.markKept(l)
		l.resident, old.resident = old.resident, nil
		return true, f.merge(ctx, l, sources)
	}
	if l.resident, err = f.allocateEvicting(l); err != nil {
		return false, err
	}
	sources := f.overlaps.markKept(l)
	if len(sources) == 0 {
		return false, nil
	}
	return true, f.merge(ctx, l, sources)
}

// isInPlace reports whether all moves keep their offsets.
func isInPlace(moves []move) bool {
	for _, m := range moves {
		if m.from != m.to {
			return false
		}
	}
	return true
}

// coalesce merges adjacent moves. A gap smaller than the alignment holds no weight.
func coalesce(all []move) (out []move) {
	slices.SortFunc(all, func(a, b move) int { return cmp.Compare(a.from, b.from) })
	for _, m := range all {
		if k := len(out) - 1; k >= 0 && m.to-out[k].to == m.from-out[k].from && m.from-out[k].from-out[k].n < graph.Align {
			out[k].n = m.from + m.n - out[k].from
			continue
		}
		out = append(out, m)
	}
	return out
}

// weightOffsets returns a function that locates each weight of a launch in its buffer.
func (st *Stage) weightOffsets(l *launch) (func(i int) (offset, n tensor.Bytes), bool) {
	if st.cfg.Stored {
		return func(i int) (tensor.Bytes, tensor.Bytes) {
			n, _ := l.weights[i].Shape.Bytes(l.weights[i].DType) // findWeights has counted it
			return l.weights[i].Offset, n
		}, true
	}
	p, ok := st.programs[l.Segment].(engine.Placer)
	if !ok {
		return nil, false
	}
	return p.Placed, true
}

// merge copies the kept weights from their sources and reads the others from the file.
func (f *filler) merge(ctx context.Context, l *launch, sources []weightSource) error {
	s := f.session
	to := l.resident
	if !f.cfg.Stored && l.rest.Kind != offload.Device {
		to = f.staging.slots[0] // Pack lays out on the device
	}
	var last engine.Event
	for _, from := range sources {
		for _, m := range from.moves {
			if from.buffer != to {
				last = s.Fetch(to, m.to, from.buffer, m.from, m.n, last)
			}
		}
	}
	src, weights, err := f.readMissing(ctx, l)
	if err != nil {
		_ = s.Wait(context.WithoutCancel(ctx), last) // the buffers are freed
		return err
	}
	switch {
	case src == nil:
	case f.cfg.Stored:
		for i := range l.weights {
			if w := &l.weights[i]; !w.Kept && src != l.resident {
				n, _ := w.Shape.Bytes(w.DType)
				last = s.Fetch(to, w.Offset, src, w.Offset, n, last)
			}
		}
	default:
		last = s.Pack(f.programs[l.Segment], to, 0, src, weights, last)
	}
	if to != l.resident {
		last = s.Fetch(l.resident, 0, to, 0, l.packed, last)
	}
	if err := s.Wait(context.WithoutCancel(ctx), last); err != nil {
		return err
	}
	return context.Cause(ctx)
}

// readMissing reads the weights that were not taken over, and returns the buffer that holds them
// and their places in it. The buffer is nil if none is missing.
func (f *filler) readMissing(ctx context.Context, l *launch) (engine.Buffer, []engine.Weight, error) {
	weights, isDirect := f.placeDirectly(l)
	var spans []checkpoint.Span
	for i := range l.weights {
		if !l.weights[i].Kept {
			at := l.file.of[i]
			for _, s := range l.file.spans[at[0]:at[1]] {
				s.At += int64(weights[i].Offset - l.weights[i].Offset)
				spans = append(spans, s)
			}
		}
	}
	if len(spans) == 0 {
		return nil, weights, nil
	}
	if isDirect {
		return l.resident, weights, checkpoint.ReadArena(ctx, f.cfg.Checkpoint.File, l.resident.Host(), spans, f.cfg.ReadWorkers)
	}
	src, err := f.read(ctx, l, spans)
	return src, weights, err
}

// placeDirectly returns l's weights with the missing ones at their packed offsets, if they can be read
// straight into l.resident. That needs a recorded block on a device that computes in host memory, and
// weights that need no conversion. Otherwise it returns l.weights.
func (f *filler) placeDirectly(l *launch) (weights []engine.Weight, isDirect bool) {
	at, isPlaced := f.weightOffsets(l)
	if !isPlaced || f.cfg.Stored || l.quantised() || l.Segment.Recorded() == nil || l.rest.Kind != offload.Device || l.resident.Host() == nil {
		return l.weights, false
	}
	weights = slices.Clone(l.weights)
	for i := range weights {
		w := &weights[i]
		if w.Kept {
			continue
		}
		if w.DType != l.Segment.WeightDType(i) || cmp.Or(w.Scale, 1) != 1 {
			return l.weights, false
		}
		w.Offset, _ = at(i)
	}
	return weights, true
}

// derivesLike reports whether two checkpoints of the same file give a weight the same value.
func (c *Checkpoint) derivesLike(other *Checkpoint, weight string) bool {
	isDerived := func(c *Checkpoint) bool { return c.Made != nil && c.Made(graph.WholeWeight(weight)) }
	return c.Derivation != "" && c.Derivation == other.Derivation || !isDerived(c) && !isDerived(other)
}

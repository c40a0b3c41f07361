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

// strip frees everything of a replaced stage except its weights, which the next
// stage may take over. A block that has yielded the device keeps its copy in RAM.
// No forward may begin afterwards.
func (st *Stage) strip() {
	st.cfg.Keeper.remove(st)
	st.cache.Clear()
	st.mu.Lock()
	defer st.mu.Unlock()
	for i := range st.launches {
		if l := &st.launches[i]; l.resident == nil && l.ramCopy != nil {
			l.rest, l.resident, l.ramCopy = offload.Rest{Kind: offload.RAM}, l.ramCopy, nil
		}
	}
	st.release()
}

// release frees everything except the weight buffers. The caller holds mu.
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
	st.freeRAMCopies()
	for _, c := range st.claims {
		c.Close()
	}
	if st.file != nil {
		_ = st.file.Close() // it was only read
	}
	st.claims, st.file = nil, nil
}

// place names a launch within a model.
type place struct {
	segment    string
	run, index int
}

func (l *launch) place() place {
	if l.Segment.Recorded() != nil { // its name is unique, and another block table may have more blocks before it
		return place{segment: l.Segment.Name}
	}
	return place{l.Segment.Name, l.Run, l.Index}
}

// previousLaunches returns the previous stage's launches whose weights can be taken over.
func (st *Stage) previousLaunches() map[place]*launch {
	prev := st.cfg.Previous
	if prev == nil || prev.session != st.session || prev.cfg.Stored != st.cfg.Stored || prev.cfg.Storage != st.cfg.Storage || !prev.choice.PacksLike(st.choice) {
		return nil
	}
	out := map[place]*launch{}
	for i := range prev.launches {
		if l := &prev.launches[i]; l.resident != nil {
			out[l.place()] = l
		}
	}
	return out
}

// dropUnusable frees the previous stage's blocks that this stage cannot take over.
func (st *Stage) dropUnusable() {
	if st.cfg.Previous == nil {
		return
	}
	earlier, usable := st.previousLaunches(), map[*launch]bool{}
	for i := range st.launches {
		usable[earlier[st.launches[i].place()]] = true
	}
	for i := range st.cfg.Previous.launches {
		if l := &st.cfg.Previous.launches[i]; !usable[l] {
			l.freeWeights()
		}
	}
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
		old := f.previous[l.place()]
		if old == nil {
			continue
		}
		switch unchanged, usable := f.compare(l, old); {
		case !usable:
			old.freeWeights()
		case unchanged && l.rest == old.rest:
			l.resident, old.resident = old.resident, nil
		case unchanged:
			pending = append(pending, l)
		}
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

// compare reports whether l consists of exactly old's bytes, and whether it can use
// any of them.
func (f *filler) compare(l, old *launch) (unchanged, usable bool) {
	if l.rest.Kind == offload.Remote || l.rest.Kind == offload.Disk {
		return false, false
	}
	defer l.clearKept()
	moves, kept := f.common(l, old)
	unchanged = kept == len(l.weights) && kept == len(old.weights) && f.storedBytes(l, l.rest) == old.resident.Bytes() && isInPlace(moves)
	return unchanged, len(moves) > 0
}

// clearKept resets the marks of common, so that a later Pack packs every weight.
func (l *launch) clearKept() {
	for i := range l.weights {
		l.weights[i].Kept = false
	}
}

// moveWhole copies an unchanged block to its new tier and frees the old buffer. If the
// allocation fails for lack of memory, the block is left to takeOver.
func (f *filler) moveWhole(ctx context.Context, l *launch) error {
	old := f.previous[l.place()]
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
	return context.Cause(ctx)
}

// move is bytes of the previous stage's launch that this one's has too.
type move struct {
	from, to, n tensor.Bytes
}

// takeOver fills l.resident from the previous stage's copy of the block and reads the
// weights that this copy lacks. It returns false if there is no such copy.
func (f *filler) takeOver(ctx context.Context, l *launch) (bool, error) {
	old := f.previous[l.place()]
	if old == nil || old.resident == nil {
		return false, nil
	}
	defer old.freeWeights()
	defer l.clearKept()
	moves, _ := f.common(l, old)
	return true, f.merge(ctx, l, old, moves)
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

// common marks the weights that both launches have, and says where they lie.
func (f *filler) common(l, old *launch) (moves []move, kept int) {
	if l.quantised() != old.quantised() || l.Segment.Compute != old.Segment.Compute {
		return nil, 0
	}
	at, ok := f.weightOffsets(l)
	was, ok2 := f.cfg.Previous.weightOffsets(old)
	if !ok || !ok2 {
		return nil, 0
	}
	index := make(map[string]int, len(old.weights))
	for i := range old.weights {
		index[old.weights[i].Name] = i
	}
	for i := range l.weights {
		w := &l.weights[i]
		k, ok := index[w.Name]
		if !ok || !f.same(l, old, i, k) {
			continue
		}
		from, n := was(k)
		to, m := at(i)
		if n != m {
			continue
		}
		w.Kept = true
		kept++
		moves = append(moves, move{from, to, n})
	}
	return coalesce(moves), kept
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

// same says whether weight i of a launch is weight k of the one before.
func (f *filler) same(l, old *launch, i, k int) bool {
	w, o := &l.weights[i], &old.weights[k]
	if w.DType != o.DType || !w.Shape.Equal(o.Shape) || w.Scale != o.Scale || w.InputScale != o.InputScale || l.formats[i] != old.formats[k] {
		return false
	}
	if !isPackedAlike(l.Segment, old.Segment, i, k) {
		return false
	}
	return !f.cfg.Checkpoint.made(w.Name) && !f.cfg.Previous.cfg.Checkpoint.made(w.Name) || isPreparedAlike(l.Segment, old.Segment)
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

// merge copies the common weights from the previous launch and reads the others from the file.
func (f *filler) merge(ctx context.Context, l, old *launch, moves []move) error {
	s := f.session
	to := l.resident
	if !f.cfg.Stored && l.rest.Kind != offload.Device {
		to = f.staging.slots[0] // Pack lays out on the device
	}
	var last engine.Event
	for _, m := range moves {
		last = s.Fetch(to, m.to, old.resident, m.from, m.n, last)
	}
	src, err := f.readMissing(ctx, l)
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
		last = s.Pack(f.programs[l.Segment], to, 0, src, l.weights, last)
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
// at their offsets. It returns nil if none is missing.
func (f *filler) readMissing(ctx context.Context, l *launch) (engine.Buffer, error) {
	var spans []checkpoint.Span
	for i := range l.weights {
		if !l.weights[i].Kept {
			at := l.file.of[i]
			spans = append(spans, l.file.spans[at[0]:at[1]]...)
		}
	}
	if len(spans) == 0 {
		return nil, nil
	}
	return f.read(ctx, l, spans)
}

// made says whether a weight is this checkpoint's alone.
func (c *Checkpoint) made(name string) bool { return c.Made != nil && c.Made(name) }

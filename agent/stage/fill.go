// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage

import (
	"context"
	"fmt"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/offload"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// inPlace reports whether the file's bytes can be read directly into their final buffer.
func (st *Stage) inPlace(l *launch) bool {
	x := st.launchFootprint(l, l.rest)
	return st.footprint().InPlace(&x)
}

// filler loads launches one after another.
type filler struct {
	*Stage
	raw, second engine.Buffer
	donors      map[engine.DeviceID]engine.Session
	expansion   tensor.Bytes // device memory that Pack may take
	claims      []remoteSlot // by launch
	overlaps    overlaps
}

// remoteSlot is a launch's place in another node's RAM.
type remoteSlot struct {
	claim offload.Claim
	index int
}

// fill loads every launch's weights into their tier. It allocates only memory that a
// load without a previous stage allocates too, and evicts blocks of the previous stage
// when they are in the way. So it succeeds whenever such a load would.
func (st *Stage) fill(ctx context.Context, shared overlaps) (err error) {
	rests := st.placements()
	f := &filler{
		Stage: st, donors: map[engine.DeviceID]engine.Session{}, claims: make([]remoteSlot, len(st.launches)), overlaps: shared, expansion: st.expansion(),
	}
	for _, t := range st.cfg.Tiers {
		if t.Kind == offload.Donor {
			f.donors[t.Donor.Device().ID] = t.Donor
		}
	}
	if err := f.moveUnchanged(ctx); err != nil {
		return err
	}
	buffers, err := st.footprint().Of(st.launchFootprints(rests))
	if err != nil {
		return err
	}
	f.makeRoomFor(offload.Need{Device: buffers.Staging, Host: buffers.Bounce + buffers.Reading})
	if !st.idle {
		if err := st.allocateStaging(rests); err != nil {
			return fmt.Errorf("allocate staging buffers: %w", err)
		}
	}
	if err := f.allocateReadBuffers(rests); err != nil {
		return err
	}
	defer f.freeReadBuffers()
	if err := f.claim(ctx); err != nil {
		return err
	}
	return f.loadLaunches(ctx)
}

// loadLaunches loads the weights that are still missing, and reports the progress.
func (f *filler) loadLaunches(ctx context.Context) error {
	st := f.Stage
	var done, total tensor.Bytes
	for i := range st.launches {
		if l := &st.launches[i]; !st.isLeftInFile(l) {
			total += l.file.bytes
		}
	}
	f.prefetch()
	for i := range st.launches {
		l := &st.launches[i]
		if len(l.weights) == 0 || st.isLeftInFile(l) {
			continue
		}
		if l.resident == nil {
			if err := f.loadLaunch(ctx, i, l); err != nil {
				return fmt.Errorf("load %s: %w", l.name(), err)
			}
		}
		st.shareInRAM(i)
		if done += l.file.bytes; st.cfg.Progress != nil {
			st.cfg.Progress(done, total)
		}
	}
	return nil
}

// prefetch tells the checkpoint which weights will be read.
func (f *filler) prefetch() {
	if f.cfg.Checkpoint.Ahead == nil {
		return
	}
	var names []string
	for i := range f.launches {
		l := &f.launches[i]
		if l.rest.Kind == offload.Disk || l.resident != nil {
			continue
		}
		f.overlaps.markKept(l)
		for k := range l.weights {
			if !l.weights[k].Kept {
				names = append(names, graph.WholeWeight(l.weights[k].Name))
			}
		}
		l.clearKept()
	}
	f.cfg.Checkpoint.Ahead(names)
}

// allocateReadBuffers allocates host memory for reading one launch at a time.
func (f *filler) allocateReadBuffers(rests []offload.Rest) (err error) {
	raw, second := f.footprint().Reading(f.launchFootprints(rests))
	if raw > 0 {
		if f.raw, err = f.session.HostBuffer(raw); err != nil {
			return fmt.Errorf("memory to read one block: %w", err)
		}
	}
	if second > 0 {
		if f.second, err = f.session.HostBuffer(second); err != nil {
			f.freeReadBuffers()
			return fmt.Errorf("memory to read one block: %w", err)
		}
	}
	return nil
}

func (f *filler) freeReadBuffers() {
	for _, b := range []engine.Buffer{f.raw, f.second} {
		if b != nil {
			b.Free()
		}
	}
}

func (st *Stage) placements() []offload.Rest {
	out := make([]offload.Rest, len(st.launches))
	for i := range out {
		out[i] = st.launches[i].rest
	}
	return out
}

// claim reserves RAM on donor nodes.
func (f *filler) claim(ctx context.Context) error {
	_, tiers, err := f.planned()
	if err != nil {
		return err
	}
	for k := range f.cfg.Tiers {
		t := &f.cfg.Tiers[k]
		var sizes []tensor.Bytes
		var of []int
		for i := range f.launches {
			if l := &f.launches[i]; tiers[i] == t && l.rest.Kind == offload.Remote {
				sizes, of = append(sizes, f.storedBytes(l, l.rest)), append(of, i)
			}
		}
		if len(sizes) == 0 {
			continue
		}
		c, err := t.Place.Claim(ctx, sizes)
		if err != nil {
			return err
		}
		f.Stage.claims = append(f.Stage.claims, c)
		for n, i := range of {
			f.claims[i] = remoteSlot{c, n}
		}
	}
	return nil
}

// loadLaunch loads a launch's weights into their tier.
func (f *filler) loadLaunch(ctx context.Context, i int, l *launch) error {
	if l.rest.Kind == offload.Disk {
		return f.onDisk(l)
	}
	if taken, err := f.takeOver(ctx, l); taken || err != nil {
		return err
	}
	raw, err := f.read(ctx, l, l.file.spans)
	if err != nil || raw == l.resident {
		return err
	}
	return f.put(ctx, i, l, raw)
}

// read reads spans of a launch from the file and quantises them if necessary. It returns the
// buffer that holds the weights at their offsets.
func (f *filler) read(ctx context.Context, l *launch, spans []checkpoint.Span) (engine.Buffer, error) {
	raw := f.raw
	if f.inPlace(l) {
		raw = l.resident
	}
	if err := checkpoint.ReadArena(ctx, f.cfg.Checkpoint.File, raw.Host()[:l.file.bytes], spans, f.cfg.ReadWorkers); err != nil {
		return nil, err
	}
	if !l.quantised() {
		return raw, nil
	}
	return f.second, l.quantise(f.second.Host(), raw.Host())
}

// put moves weights from host memory to their tier, and packs them unless Config.Stored is set. It
// waits for the copies even if ctx ends, because the host buffers are reused.
func (f *filler) put(ctx context.Context, i int, l *launch, raw engine.Buffer) error {
	s, wait := f.session, func(e engine.Event) error { return f.session.Wait(context.WithoutCancel(ctx), e) }
	p := f.programs[l.Segment]
	if f.cfg.Stored {
		if l.rest.Kind == offload.Remote {
			return f.store(ctx, i, l, raw.Host()[:l.stored])
		}
		return wait(s.Fetch(l.resident, 0, raw, 0, l.stored))
	}
	if l.rest.Kind == offload.Device {
		return wait(s.Pack(p, l.resident, 0, raw, l.weights))
	}
	slot, to := f.staging.slots[0], l.resident
	if l.rest.Kind == offload.Remote {
		to = f.second
	}
	e := s.Pack(p, slot, 0, raw, l.weights)
	if err := wait(s.Fetch(to, 0, slot, 0, l.packed, e)); err != nil || l.rest.Kind != offload.Remote {
		return err
	}
	return f.store(ctx, i, l, to.Host()[:l.packed])
}

func (f *filler) store(ctx context.Context, i int, l *launch, from []byte) error {
	k := f.claims[i]
	if err := k.claim.Store(ctx, k.index, from); err != nil {
		return err
	}
	l.reader = k.claim.Reader(k.index)
	return nil
}

// allocateAt allocates the buffer for l's weights in its tier. It returns nil for another
// node's RAM.
func (f *filler) allocateAt(l *launch) (engine.Buffer, error) {
	n := f.storedBytes(l, l.rest)
	switch l.rest.Kind {
	case offload.Device:
		return f.session.Buffer(n)
	case offload.RAM:
		return f.session.HostBuffer(n)
	case offload.Donor:
		return f.donors[l.rest.Donor].Buffer(n)
	}
	return nil, nil
}

// reopen opens the file once more, for what is read when Load has ended.
func (st *Stage) reopen() (err error) {
	if st.file != nil {
		return nil
	}
	if st.cfg.Checkpoint.Stamp == nil {
		// A checkpoint that is not on disk has no files that change.
		st.cfg.Checkpoint.Stamp, _ = checkpoint.StampOf(st.cfg.Checkpoint.File.Path())
	}
	st.file, err = st.cfg.Checkpoint.File.Reopen()
	return err
}

// onDisk leaves a launch's weights in the file.
func (f *filler) onDisk(l *launch) error {
	st := f.Stage
	if err := st.reopen(); err != nil {
		return err
	}
	l.reader = offload.NewFile(st.file, st.cfg.Checkpoint.Stamp, l.file.spans, l.file.bytes, st.cfg.ReadWorkers)
	if !l.quantised() {
		return nil
	}
	if st.quantise == nil {
		n := tensor.Bytes(0)
		for i := range st.launches {
			if x := &st.launches[i]; x.rest.Kind == offload.Disk && x.quantised() {
				n = max(n, x.file.bytes)
			}
		}
		f.makeRoomFor(offload.Need{Host: n})
		if st.quantise = st.hostMemory.Take(st.session.HostBuffer, n); st.quantise == nil {
			return st.hostMemory.Err
		}
	}
	l.reader = &quantising{Reader: l.reader, launch: l, through: st.quantise, mu: &st.quantiseMu}
	return nil
}

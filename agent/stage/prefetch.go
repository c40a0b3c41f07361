// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage

import (
	"context"
	"errors"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/offload"
	"github.com/distorch/distorch/model/tensor"
)

// errNoRing reports that there was no memory for the prefetch ring after blocks had moved.
var errNoRing = errors.New("no memory to prefetch offloaded blocks; deploy again")

// allocateStaging allocates the prefetch ring's buffers for the given tiers.
func (st *Stage) allocateStaging(rests []offload.Rest) error {
	n, s := st.footprint().Staging(st.launchFootprints(rests)), &st.staging
	for range n.Depth {
		s.slots = append(s.slots, s.memory.Take(st.session.Buffer, n.Slot))
	}
	for range n.Bounces {
		s.bounces = append(s.bounces, s.memory.Take(st.session.HostBuffer, n.Bounce))
	}
	if n.Raw > 0 {
		s.raw = s.memory.Take(st.session.Buffer, n.Raw)
	}
	err := s.memory.Err
	if err != nil {
		s.free()
	}
	return err
}

// free gives the ring's memory back.
func (s *staging) free() {
	s.memory.Free()
	*s = staging{}
}

// openRing starts prefetching offloaded blocks, beginning at launch next.
func (st *Stage) openRing(next int) (err error) {
	s := &st.staging
	cfg := offload.Config{Session: st.session, Slots: s.slots, Raw: s.raw, Bounces: s.bounces}
	for i := range st.launches {
		if l := &st.launches[i]; st.isStreamed(l) {
			if i < next {
				cfg.First++
			}
			cfg.Blocks = append(cfg.Blocks, st.block(l))
		}
	}
	if len(cfg.Blocks) == 0 {
		return nil
	}
	cfg.First %= len(cfg.Blocks)
	s.ring, err = offload.Open(cfg)
	return err
}

// block describes a launch for the prefetch ring.
func (st *Stage) block(l *launch) offload.Block {
	b := offload.Block{
		Name: l.name(), Kind: l.rest.Kind, Bytes: st.storedBytes(l, l.rest), Reader: l.reader,
	}
	switch l.rest.Kind {
	case offload.Donor:
		b.Where = string(l.rest.Donor)
	case offload.Remote:
		b.Where = l.rest.Node
	case offload.Disk:
		b.Where = st.cfg.Checkpoint.File.Path()
	}
	if l.reader == nil {
		b.Buffer = l.resident
	}
	if st.cfg.Stored || l.rest.Kind == offload.Disk {
		b.Program, b.Weights = st.programs[l.Segment], l.weights
	}
	return b
}

// closeRing stops prefetching and frees the ring's buffers. All work that used them must have
// finished.
func (st *Stage) closeRing() {
	if r := st.staging.ring; r != nil {
		r.Close()
		st.pastTraffic.Add(r.Traffic())
	}
	st.staging.free()
}

// weightsOf returns the buffer with the weights of launch i and, if they are prefetched, the state
// of the transfer.
func (st *Stage) weightsOf(ctx context.Context, i int) (engine.Buffer, *offload.Staged, error) {
	l := &st.launches[i]
	if !st.isStreamed(l) {
		return l.resident, nil, nil
	}
	if st.staging.ring == nil {
		return nil, nil, errNoRing
	}
	s, err := st.staging.ring.Next(ctx)
	if err != nil {
		return nil, nil, err
	}
	return s.Buffer, &s, nil
}

// rewind restarts prefetching at the first block. It returns false if another stage has the
// device.
func (st *Stage) rewind() bool {
	st.mu.Lock()
	defer st.mu.Unlock()
	if st.idle {
		return false
	}
	st.next = 0
	if r := st.staging.ring; r != nil {
		r.Rewind()
	}
	return true
}

// recoverRing lets prefetching continue after a segment has failed. No segment may be running.
func (st *Stage) recoverRing() {
	st.mu.Lock()
	defer st.mu.Unlock()
	if r := st.staging.ring; r != nil {
		r.Recover()
	}
}

// Traffic returns the bytes transferred to the device from each tier since Load.
func (st *Stage) Traffic() offload.Traffics {
	st.mu.Lock()
	defer st.mu.Unlock()
	t := st.pastTraffic
	if r := st.staging.ring; r != nil {
		t.Add(r.Traffic())
	}
	return t
}

// Resting is the number and the size of the blocks in one tier.
type Resting struct {
	Blocks int
	Bytes  tensor.Bytes
}

// Resting returns the stage's current usage of each tier, including the head and the tail.
func (st *Stage) Resting() map[offload.Kind]Resting {
	st.mu.Lock()
	defer st.mu.Unlock()
	out := map[offload.Kind]Resting{}
	counted := -1 // a block may be several launches
	for i := range st.launches {
		l := &st.launches[i]
		if len(l.weights) == 0 {
			continue
		}
		r := out[l.rest.Kind]
		if l.Block > counted {
			counted = l.Block
			r.Blocks++
		}
		r.Bytes += st.storedBytes(l, l.rest)
		out[l.rest.Kind] = r
	}
	return out
}

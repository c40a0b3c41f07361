// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/offload"
	"github.com/distorch/distorch/model/tensor"
)

// ErrNothingToLend is the error of a stage that has no block which could leave
// its device.
var ErrNothingToLend = errors.New("no block can be offloaded")

// Lend offloads resident blocks to RAM, the last block first, until it has freed n bytes of the
// device. A forward in progress continues with bit-identical output. It returns the bytes freed,
// which are fewer than n if no more blocks can move. Calls accumulate until Restore.
func (st *Stage) Lend(ctx context.Context, n tensor.Bytes) (freed tensor.Bytes, err error) {
	st.moveMu.Lock()
	defer st.moveMu.Unlock()
	chosen, freed, err := st.offloadBlocks(ctx, n)
	st.lent = append(st.lent, chosen...)
	return freed, err
}

// offloadBlocks does the work of Lend, and returns the launches that it has moved. The caller holds moveMu.
func (st *Stage) offloadBlocks(ctx context.Context, n tensor.Bytes) (chosen []int, freed tensor.Bytes, err error) {
	if st.session.Device().InRAM() {
		return nil, 0, fmt.Errorf("device %s computes in the node's RAM: %w", st.session.Device().ID, ErrNothingToLend)
	}
	if st.idle {
		return nil, 0, fmt.Errorf("device %s: %w: another stage has it", st.session.Device().ID, ErrNothingToLend)
	}
	defer st.cfg.Keeper.GiveUp()()
	was := st.placements()
	chosen, now, freed := st.chooseToOffload(was, n)
	if freed <= 0 {
		return nil, 0, fmt.Errorf("device %s: %w: the prefetch buffers would need as much memory", st.session.Device().ID, ErrNothingToLend)
	}
	// Copying out leaves the blocks where they are: forwards go on meanwhile.
	missing := slices.DeleteFunc(slices.Clone(chosen), func(i int) bool { return st.launches[i].ramCopy != nil })
	copies, err := st.copyWeights(ctx, missing, st.session.HostBuffer)
	if err != nil {
		return nil, 0, err
	}
	err = st.pause(func() error {
		st.swap(missing, now, copies)
		st.useRAMCopies(chosen, now)
		return nil
	})
	if err != nil {
		return nil, 0, err
	}
	return chosen, freed, nil
}

// Lendable returns the most memory that Lend can free now.
func (st *Stage) Lendable() tensor.Bytes {
	st.moveMu.Lock()
	defer st.moveMu.Unlock()
	if st.session.Device().InRAM() || st.idle {
		return 0
	}
	_, _, freed := st.chooseToOffload(st.placements(), math.MaxInt64)
	return max(freed, 0)
}

// Streamed returns the bytes that are transferred to the device in each forward.
func (st *Stage) Streamed() (n tensor.Bytes) {
	st.moveMu.Lock()
	defer st.moveMu.Unlock()
	rests := st.placements()
	for i := range st.launches {
		if l := &st.launches[i]; rests[i].Kind != offload.Device {
			n += st.storedBytes(l, rests[i])
		}
	}
	return n
}

// chooseToOffload selects blocks whose offloading frees n bytes, or as many bytes as possible.
func (st *Stage) chooseToOffload(was []offload.Rest, n tensor.Bytes) (chosen []int, now []offload.Rest, freed tensor.Bytes) {
	now = append(now, was...)
	before := st.onDevice(was)
	for i := len(now) - 1; i >= 0 && before-st.onDevice(now) < n; i-- {
		if l := &st.launches[i]; l.Block >= 0 && now[i].Kind == offload.Device && len(l.weights) > 0 {
			now[i] = offload.Rest{Kind: offload.RAM}
			chosen = append(chosen, i)
		}
	}
	return chosen, now, before - st.onDevice(now)
}

// onDevice returns the device memory of the resident weights and the prefetch ring.
func (st *Stage) onDevice(rests []offload.Rest) tensor.Bytes {
	s := st.footprint().Staging(st.launchFootprints(rests))
	n := tensor.Bytes(s.Depth)*s.Slot + s.Raw
	for i := range st.launches {
		if rests[i].Kind == offload.Device {
			n += st.storedBytes(&st.launches[i], rests[i])
		}
	}
	return n
}

// copyWeights copies launches' weights into new buffers. After an error nothing stays allocated.
func (st *Stage) copyWeights(ctx context.Context, chosen []int, take func(tensor.Bytes) (engine.Buffer, error)) (out []engine.Buffer, err error) {
	last := engine.Event(0)
	defer func() {
		// What was put on the queue ends whatever ctx says: its buffers are freed.
		if waitErr := st.session.Wait(context.WithoutCancel(ctx), last); err == nil {
			err = waitErr
		}
		if err != nil {
			for _, b := range out {
				b.Free()
			}
			out = nil
		}
	}()
	for _, i := range chosen {
		if ctx.Err() != nil {
			return out, context.Cause(ctx)
		}
		l := &st.launches[i]
		n := st.storedBytes(l, l.rest)
		b, err := take(n)
		if err != nil {
			return out, fmt.Errorf("memory for %s: %w", l.name(), err)
		}
		out = append(out, b)
		last = st.session.Fetch(b, 0, l.resident, 0, n, last)
	}
	return out, nil
}

// pause calls do between two launches of a forward, with the prefetch ring closed. It then opens a
// ring for the new tiers.
func (st *Stage) pause(do func() error) error {
	st.mu.Lock()
	defer st.mu.Unlock()
	return st.pauseLocked(do)
}

// pauseLocked is pause for a caller that holds st.mu.
func (st *Stage) pauseLocked(do func() error) error {
	st.drain(&st.issued)
	st.closeRing()
	err := do()
	if ringErr := st.allocateStaging(st.placements()); ringErr != nil {
		return errors.Join(err, fmt.Errorf("%w: %w", errNoRing, ringErr))
	}
	return errors.Join(err, st.openRing(st.next))
}

// swap replaces the launches' buffers with their copies and frees the originals.
func (st *Stage) swap(chosen []int, now []offload.Rest, copies []engine.Buffer) {
	for k, i := range chosen {
		l := &st.launches[i]
		l.resident.Free()
		l.resident, l.rest = copies[k], now[i]
	}
}

// useRAMCopies offloads those launches that already have a copy in RAM.
func (st *Stage) useRAMCopies(chosen []int, now []offload.Rest) {
	for _, i := range chosen {
		if l := &st.launches[i]; l.ramCopy != nil {
			l.resident.Free()
			l.resident, l.rest, l.ramCopy = l.ramCopy, now[i], nil
		}
	}
	st.countRAMCopies()
}

// Restore makes the blocks that Lend offloaded resident again. If the device lacks memory for all
// of them, it returns an error and changes nothing.
func (st *Stage) Restore(ctx context.Context) error {
	st.moveMu.Lock()
	defer st.moveMu.Unlock()
	if len(st.lent) == 0 {
		return nil
	}
	if st.idle { // they come with the others
		st.mu.Lock()
		defer st.mu.Unlock()
		for _, i := range st.lent {
			l := &st.launches[i]
			l.rest, l.resident, l.ramCopy = offload.Rest{Kind: offload.Device}, nil, l.resident
		}
		st.lent = nil
		st.countRAMCopies()
		return nil
	}
	defer st.cfg.Keeper.GiveUp()()
	now := st.placements()
	for _, i := range st.lent {
		now[i] = offload.Rest{Kind: offload.Device}
	}
	// The ring's memory is needed for the blocks.
	err := st.pause(func() error {
		copies, err := st.copyWeights(ctx, st.lent, st.session.Buffer)
		if err == nil {
			st.swap(st.lent, now, copies)
		}
		return err
	})
	if err != nil {
		return fmt.Errorf("restore blocks to device %s: %w", st.session.Device().ID, err)
	}
	st.lent = nil
	return nil
}

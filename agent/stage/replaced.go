// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage

import (
	"context"
	"errors"
	"slices"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/offload"
	"github.com/distorch/distorch/model/tensor"
)

// The weights of replaced stages (Config.Previous and Config.Outgoing) are a cache of
// the checkpoint. A load evicts them whenever it needs their memory, so that a change of
// plan needs no more memory than the larger of the two plans.

// evictPreviousRAMCopies frees the previous stage's copies in RAM and clears Config.KeepRAMCopies, unless
// it is set and the planned layout fits beside them.
func (st *Stage) evictPreviousRAMCopies(fits bool) {
	st.cfg.KeepRAMCopies = st.cfg.KeepRAMCopies && fits
	if old := st.cfg.Previous; old != nil && !st.cfg.KeepRAMCopies {
		old.freeRAMCopies(len(old.launches))
	}
}

// hasFreeRAM reports whether a need for RAM can be met without freeing anything.
func (st *Stage) hasFreeRAM(need offload.Need) bool {
	return st.free(offload.Need{}).Fits(offload.Need{Host: need.Host + st.cfg.Beside.Host})
}

// offloadOutgoing moves blocks of the outgoing stages from the stage's GPU to spare RAM, until the planned
// layout fits. Their successors then read no file. It frees their other copies in RAM if RAM is short.
func (st *Stage) offloadOutgoing(ctx context.Context, need offload.Need) error {
	for _, old := range st.cfg.Outgoing {
		sharesGPU := old.session == st.session && !st.session.Device().InRAM()
		for i := len(old.launches) - 1; sharesGPU && i >= 0 && !st.room().Fits(offload.Need{Device: need.Device}); i-- {
			l := &old.launches[i]
			if l.resident == nil || l.rest.Kind != offload.Device {
				continue
			}
			if l.ramCopy == nil && st.hasFreeRAM(offload.Need{Host: need.Host + l.resident.Bytes()}) {
				copies, err := old.copyWeights(ctx, []int{i}, st.session.HostBuffer)
				if err == nil {
					l.ramCopy = copies[0]
				} else if !errors.Is(err, engine.ErrNoMemory) {
					return err
				}
			}
			l.freeWeights()
			l.rest, l.resident, l.ramCopy = offload.Rest{Kind: offload.RAM}, l.ramCopy, nil
		}
		if !sharesGPU || !st.hasFreeRAM(need) {
			old.freeRAMCopies(len(old.launches))
		}
	}
	return nil
}

// evictOutgoing evicts blocks of the outgoing stages until the planned layout fits.
func (st *Stage) evictOutgoing(need offload.Need) {
	for _, old := range st.cfg.Outgoing {
		st.evict(old, need, st.room)
	}
	// A session frees its expansion memory only with its last buffer.
	if st.heldExpansion() > st.expansion() && !st.room().Fits(need) {
		for _, old := range append(slices.Clone(st.cfg.Outgoing), st.cfg.Previous) {
			for i := 0; old != nil && i < len(old.launches); i++ {
				old.launches[i].freeWeights()
			}
		}
	}
}

// evict frees blocks of the replaced stage old until need fits into room. It begins with
// the last block, and skips blocks in a memory that is not short.
func (st *Stage) evict(old *Stage, need offload.Need, room func() offload.Room) {
	r := room()
	for i := len(old.launches) - 1; i >= 0 && !r.Fits(need); i-- {
		if l := &old.launches[i]; l.resident != nil && !r.Fits(st.needWhere(old, l, need)) {
			l.freeWeights()
			r = room()
		}
	}
}

// needWhere returns the part of need that concerns the memory which holds launch l of the
// replaced stage old.
func (st *Stage) needWhere(old *Stage, l *launch, need offload.Need) (part offload.Need) {
	own, device := st.session.Device(), l.rest.Donor
	if l.rest.Kind == offload.Device {
		device = old.session.Device().ID
	}
	inRAM := l.rest.Kind == offload.RAM || l.rest.Kind == offload.Device && old.session.Device().InRAM()
	if device == own.ID || inRAM && own.InRAM() {
		part.Device = need.Device
	}
	if inRAM {
		part.Host = need.Host
	}
	part.Donors = map[engine.DeviceID]tensor.Bytes{device: need.Donors[device]}
	return part
}

// expansion returns the device memory that the engine needs to pack the stage's weights.
func (st *Stage) expansion() (n tensor.Bytes) {
	for i := range st.launches {
		n = max(n, st.launchFootprint(&st.launches[i], offload.Rest{}).Dequantisation)
	}
	return n
}

// heldExpansion returns the expansion memory that the session holds now.
func (st *Stage) heldExpansion() tensor.Bytes {
	if s, ok := st.session.(engine.ExpansionHolder); ok {
		return s.HeldExpansion()
	}
	return 0
}

// freeWhileFilling returns the memory that the next allocation of a load may take. It
// excludes the memory that Pack and the runs of other stages may allocate at any time.
func (f *filler) freeWhileFilling() offload.Room {
	return f.free(offload.Need{Device: -max(f.expansion-f.heldExpansion(), 0) - f.cfg.Keeper.pending(f.Stage)})
}

// needAt returns the memory that l's weights need in their tier.
func (f *filler) needAt(l *launch) (need offload.Need) {
	switch n := f.storedBytes(l, l.rest); l.rest.Kind {
	case offload.Device:
		need.Device = n
	case offload.RAM:
		need.Host = n
	case offload.Donor:
		need.Donors = map[engine.DeviceID]tensor.Bytes{l.rest.Donor: n}
	}
	return need
}

// makeRoomFor evicts blocks of the previous stage until need can be allocated, or until
// none is left in the memory that is short.
func (f *filler) makeRoomFor(need offload.Need) {
	if old := f.cfg.Previous; old != nil {
		// Pack allocates on the device even for a block of another tier.
		need.Device = max(need.Device, 1)
		f.evict(old, f.byAccount(need), f.freeWhileFilling)
	}
}

// allocateEvicting is allocateAt after makeRoomFor. A driver can refuse an allocation that
// the account allows, so a failure evicts the whole previous stage and tries once more.
func (f *filler) allocateEvicting(l *launch) (engine.Buffer, error) {
	f.makeRoomFor(f.needAt(l))
	b, err := f.allocateAt(l)
	held := f.previousLaunches()
	if !errors.Is(err, engine.ErrNoMemory) || len(held) == 0 {
		return b, err
	}
	for _, old := range held {
		old.freeWeights()
	}
	return f.allocateAt(l)
}

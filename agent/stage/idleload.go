// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage

import (
	"context"
	"slices"

	"github.com/distorch/distorch/agent/offload"
)

// An idle load produces the state of a stage after Load and Yield, without taking the device from the
// stage that computes on it. It reads only the weights that wait in RAM. The first Resume reads the others.

// chooseLoad assigns the tiers for an idle load if one is possible, and otherwise for a load on the device.
func (st *Stage) chooseLoad(ctx context.Context) error {
	if st.cfg.TakeDevice == nil {
		return st.assignTiers(ctx)
	}
	rests, _, err := st.planned()
	if err != nil {
		return err
	}
	if !st.canLoadIdle(rests) {
		if err := st.cfg.TakeDevice(); err != nil {
			return err
		}
		return st.assignTiers(ctx)
	}
	st.idle, st.isUnsettled, st.need = true, true, st.needs(rests)
	for i := range st.launches {
		st.launches[i].rest = rests[i]
	}
	return nil
}

// canLoadIdle reports whether the planned tiers can be filled without the device.
func (st *Stage) canLoadIdle(rests []offload.Rest) bool {
	needsDevice := func(r offload.Rest) bool {
		isInRAM := r.Kind == offload.RAM || r.Kind == offload.Device && st.cfg.Aside
		return r.Kind == offload.Donor || r.Kind == offload.Remote || isInRAM && !st.cfg.Stored // only the device packs weights
	}
	switch {
	case st.session.Device().InRAM(), len(st.cfg.Outgoing) > 0, slices.ContainsFunc(rests, needsDevice):
		return false
	case st.cfg.Fit == offload.Strict: // a lack of memory must fail the load
		return false
	case st.cfg.Checkpoint.Ahead != nil: // a forward must not wait for a download
		return false
	case slices.ContainsFunc(st.previousLaunches(), func(l *launch) bool { return l.rest.Kind == offload.Device }):
		return false
	}
	return st.room().Fits(offload.Need{Host: st.needs(rests).Host})
}

// fillIdle is fill for an idle load. The copies in RAM are loaded like blocks of the RAM tier, as far as
// RAM holds them.
func (st *Stage) fillIdle(ctx context.Context, shared overlaps) error {
	room, need := st.room(), st.need.Host
	var copied []*launch
	for i := range slices.Backward(st.launches) {
		l := &st.launches[i]
		if l.rest.Kind != offload.Device {
			continue
		}
		wantsCopy := st.cfg.Stored && (st.cfg.Aside || st.cfg.KeepRAMCopies && len(shared.of[l]) > 0)
		if wantsCopy && room.Fits(offload.Need{Host: need + l.stored}) {
			l.rest.Kind, copied = offload.RAM, append(copied, l)
			if !st.isInPool(i) { // Otherwise its own buffer is freed as soon as it is loaded.
				need += l.stored
			}
		} else {
			shared.drop(l)
		}
	}
	err := st.fill(ctx, shared)
	for _, l := range copied {
		l.rest.Kind, l.resident, l.ramCopy = offload.Device, nil, l.resident
	}
	return err
}

// isLeftInFile reports whether fill leaves a launch to the first Resume.
func (st *Stage) isLeftInFile(l *launch) bool { return st.idle && l.rest.Kind == offload.Device }

// settleTiers offloads the blocks that do not fit on the device after an idle load, as assignTiers does for
// other loads. The caller holds moveMu.
func (st *Stage) settleTiers(ctx context.Context) error {
	if err := st.offloadNeighbours(ctx, st.placements()); err != nil {
		return err
	}
	f, _ := st.footprint().Of(st.launchFootprints(st.placements())) // it has succeeded in Load
	// The run that asks for the device has allocated its constants already.
	held := offload.Need{Device: st.heldMemory().Device + f.Constants, Host: st.need.Host + st.Aside()}
	settled, moved, err := offload.Settle(st.placements(), st.movable(), st.free(held), st.cfg.Fit, true, st.needs)
	if err != nil {
		return nil //nolint:nilerr // the allocation that fails names the memory
	}
	st.mu.Lock()
	defer st.mu.Unlock()
	for _, m := range moved {
		l := &st.launches[m.Block]
		l.freeWeights()
		if l.resident, l.ramCopy = l.ramCopy, nil; settled[m.Block].Kind != offload.RAM {
			l.freeWeights()
		}
	}
	st.setTiers(settled, moved)
	return nil
}

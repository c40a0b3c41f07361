// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage

import (
	"context"
	"fmt"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/offload"
	"github.com/distorch/distorch/model/tensor"
)

// planned returns each launch's configured placement and tier. The head, the tail and entry
// segments have no tier.
func (st *Stage) planned() ([]offload.Rest, []*offload.Tier, error) {
	rests, tiers := make([]offload.Rest, len(st.launches)), make([]*offload.Tier, len(st.launches))
	own := st.session.Device()
	for k := range st.cfg.Tiers {
		t := &st.cfg.Tiers[k]
		if t.FirstBlock < st.cfg.FirstBlock || t.Blocks < 1 || t.FirstBlock+t.Blocks > st.cfg.FirstBlock+st.cfg.Blocks {
			return nil, nil, fmt.Errorf("tier %v of blocks %d-%d: the stage has blocks %d-%d", t.Kind, t.FirstBlock, t.FirstBlock+t.Blocks-1,
				st.cfg.FirstBlock, st.cfg.FirstBlock+st.cfg.Blocks-1)
		}
		r := offload.Rest{Kind: t.Kind}
		switch {
		case t.Kind == offload.Donor && t.Donor == nil, t.Kind == offload.Remote && t.Place == nil:
			return nil, nil, fmt.Errorf("tier %v of blocks %d-%d: it does not say whose memory that is", t.Kind, t.FirstBlock, t.FirstBlock+t.Blocks-1)
		case t.Kind == offload.Donor:
			r.Donor = t.Donor.Device().ID
		case t.Kind == offload.Remote:
			r.Node = t.Place.Name()
		case t.Kind == offload.RAM && own.InRAM():
			r.Kind = offload.Device // its memory is the RAM
		}
		for i := range st.launches {
			if b := st.launches[i].Block; b < t.FirstBlock || b >= t.FirstBlock+t.Blocks {
				continue
			}
			if tiers[i] != nil {
				return nil, nil, fmt.Errorf("block %d has two tiers, %v and %v", st.launches[i].Block, tiers[i].Kind, t.Kind)
			}
			rests[i], tiers[i] = r, t
		}
	}
	return rests, tiers, nil
}

// assignTiers decides where each launch's weights go, given the memory that is free now.
func (st *Stage) assignTiers(ctx context.Context) error {
	rests, _, err := st.planned()
	if err != nil {
		return err
	}
	needs := func(rests []offload.Rest) offload.Need { return st.byAccount(st.needs(rests)) }
	st.evictPreviousRAMCopies(st.hasFreeRAM(needs(rests)))
	if err := st.offloadOutgoing(ctx, needs(rests)); err != nil {
		return err
	}
	st.evictOutgoing(needs(rests))
	if err := st.evictRetained(ctx, needs(rests)); err != nil {
		return err
	}
	st.evictPreviousRAMCopies(st.hasFreeRAM(needs(rests)) && st.room().Fits(needs(rests))) // evictions have taken RAM
	st.evictRAMCopies(needs(rests))
	if err := st.offloadNeighbours(ctx, rests); err != nil {
		return err
	}
	settled, moved, err := offload.Settle(rests, st.movable(), st.room(), st.cfg.Fit, !st.session.Device().InRAM(), needs)
	if err != nil {
		return fmt.Errorf("blocks %d-%d on %s: %w", st.cfg.FirstBlock, st.cfg.FirstBlock+st.cfg.Blocks-1, st.session.Device().ID, err)
	}
	st.setTiers(settled, moved)
	return nil
}

// setTiers applies and logs the result of offload.Settle.
func (st *Stage) setTiers(settled []offload.Rest, moved []offload.Move) {
	for i := range moved {
		l := &st.launches[moved[i].Block]
		moved[i].Block, l.isDisplaced = l.Block, moved[i].From.Kind == offload.Device
	}
	st.tiersMu.Lock()
	st.moved, st.need = append(st.moved, moved...), st.needs(settled)
	st.hasDisplaced.Store(len(st.moved) > 0)
	st.tiersMu.Unlock()
	for i := range st.launches {
		st.launches[i].rest = settled[i]
	}
	if len(moved) > 0 {
		st.cfg.Log.Warn("memory is short, so blocks are offloaded to a slower tier than planned", "device", string(st.session.Device().ID), "moved", offload.Describe(moved))
	}
}

// evictRetained evicts the weights that idle stages retain on the stage's device and on its donors, until
// the planned layout fits.
func (st *Stage) evictRetained(ctx context.Context, need offload.Need) error {
	if st.session.Device().InRAM() {
		return nil
	}
	k, held := st.cfg.Keeper, st.heldMemory()
	for _, t := range st.cfg.Tiers {
		if t.Kind == offload.Donor {
			id := t.Donor.Device().ID
			if err := k.EvictIdle(ctx, t.Donor, need.Donors[id]-held.Donors[id]); err != nil {
				return err
			}
		}
	}
	return k.EvictIdle(ctx, st.session, need.Device-held.Device+st.cfg.Reserve+k.pending(st))
}

// Moved lists the blocks that are in a slower tier than configured because memory was short.
func (st *Stage) Moved() []offload.Move {
	st.tiersMu.Lock()
	defer st.tiersMu.Unlock()
	return st.moved
}

// movable are the launches that are blocks.
func (st *Stage) movable() []bool {
	out := make([]bool, len(st.launches))
	for i := range out {
		out[i] = st.launches[i].Block >= 0
	}
	return out
}

// byAccount adds the need for RAM to the device's where the device's memory is the RAM.
func (st *Stage) byAccount(n offload.Need) offload.Need {
	if st.session.Device().InRAM() {
		n.Device, n.Host = n.Device+n.Host, 0
	}
	return n
}

// room returns the memory that the stage may occupy once the previous stage is gone.
func (st *Stage) room() offload.Room { return st.free(st.heldMemory()) }

// heldMemory returns the allocated memory that a load may count on, minus Config.Beside.
func (st *Stage) heldMemory() offload.Need {
	// The stage's need counts expansion memory, which the session may hold already.
	held := offload.Need{Device: min(st.heldExpansion(), st.expansion()), Donors: map[engine.DeviceID]tensor.Bytes{}}
	for _, l := range st.previousLaunches() {
		switch n := l.resident.Bytes(); {
		case l.rest.Kind == offload.Donor:
			held.Donors[l.rest.Donor] += n
		case l.rest.Kind == offload.Device || st.session.Device().InRAM():
			held.Device += n
		default:
			held.Host += n
		}
	}
	held.Device -= st.cfg.Beside.Device
	held.Host += st.pooledBytes() - st.cfg.Beside.Host
	return held
}

// free returns what the accounts have left beyond the reserve, plus extra. The values of
// extra may be negative.
func (st *Stage) free(extra offload.Need) offload.Room {
	left := func(account func() (used, peak, limit tensor.Bytes), more tensor.Bytes) tensor.Bytes {
		used, _, limit := account()
		if limit == 0 {
			return -1
		}
		return max(limit-used+more, 0)
	}
	r := offload.Room{Device: left(st.session.Account, extra.Device-st.cfg.Reserve), Host: -1, Donors: map[engine.DeviceID]tensor.Bytes{}}
	switch d := st.session.Device(); {
	case !d.InRAM():
		r.Host = left(st.session.HostAccount, extra.Host)
	case d.Shared:
		if host := left(st.session.HostAccount, extra.Device); host >= 0 && (r.Device < 0 || host < r.Device) {
			r.Device = host
		}
	}
	for _, t := range st.cfg.Tiers {
		if t.Kind == offload.Donor {
			id := t.Donor.Device().ID
			r.Donors[id] = left(t.Donor.Account, extra.Donors[id])
		}
	}
	return r
}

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
	"github.com/distorch/distorch/model/tensor"
)

// offloadNeighbours has the device's other stages offload blocks, if this stage cannot fit by offloading its own.
// Plans do not count an engine's temporaries, so on a full GPU the last stage lacks those of all stages. A larger
// shortage has another cause, and fails the load.
func (st *Stage) offloadNeighbours(ctx context.Context, planned []offload.Rest) error {
	room := st.room().Device
	if st.session.Device().InRAM() || room < 0 {
		return nil
	}
	short := st.needs(planned).Device - room
	if st.cfg.Fit == offload.Fallback {
		_, _, freed := st.chooseToOffload(planned, short)
		short -= max(freed, 0)
	}
	neighbours := slices.DeleteFunc(st.cfg.Keeper.stagesIn(st.session), func(n *Stage) bool { return short <= 0 || n.Idle() })
	unplanned := st.temporaryBytes() + max(st.heldExpansion(), st.expansion())
	for _, n := range neighbours {
		unplanned += n.work.scratchBytes - n.work.arenaBytes
	}
	if short <= 0 || short > unplanned {
		return nil
	}
	short += st.cfg.Keeper.pending(st)
	// A stage that already offloads blocks has its prefetch buffers.
	slices.SortFunc(neighbours, func(a, b *Stage) int { return cmp.Compare(b.Streamed(), a.Streamed()) })
	for _, n := range neighbours {
		freed, err := n.displace(ctx, short)
		if err != nil && !errors.Is(err, ErrNothingToLend) && !errors.Is(err, engine.ErrNoMemory) {
			return fmt.Errorf("offload blocks of another model from device %s: %w", st.session.Device().ID, err)
		}
		if short -= freed; short <= 0 {
			break
		}
	}
	return nil
}

// temporaryBytes returns the most scratch memory that a program needs beyond its arena.
func (st *Stage) temporaryBytes() (n tensor.Bytes) {
	for _, p := range st.programs {
		n = max(n, p.Scratch()-p.Segment().Arena)
	}
	return n
}

// displace is Lend for another stage. Keeper.Reclaim undoes it.
func (st *Stage) displace(ctx context.Context, n tensor.Bytes) (tensor.Bytes, error) {
	st.moveMu.Lock()
	defer st.moveMu.Unlock()
	if st.cfg.Fit != offload.Fallback || st.cfg.Launches != nil || !slices.Contains(st.cfg.Keeper.stagesIn(st.session), st) {
		return 0, nil
	}
	chosen, freed, err := st.offloadBlocks(ctx, n)
	for _, i := range chosen {
		st.launches[i].isDisplaced = true
		st.hasDisplaced.Store(true)
	}
	return freed, err
}

// evictRAMCopies frees copies in RAM of stages that take turns, until the planned layout fits into RAM. Such a stage
// then reads the block once per turn, whereas a block of this stage on disk would be read in every forward.
func (st *Stage) evictRAMCopies(need offload.Need) {
	fits := func() bool { return st.room().Fits(offload.Need{Host: need.Host}) }
	for _, n := range st.cfg.Keeper.stagesIn(st.session) {
		if n.cfg.Turns && !fits() {
			n.freeRAMCopiesUntil(fits)
		}
	}
}

// freeRAMCopiesUntil frees copies in RAM, from the first launch on, until a condition holds.
func (st *Stage) freeRAMCopiesUntil(isEnough func() bool) {
	st.moveMu.Lock()
	defer st.moveMu.Unlock()
	for end := 1; end <= len(st.launches) && !isEnough(); end++ {
		st.freeRAMCopies(end)
	}
	st.countRAMCopies()
}

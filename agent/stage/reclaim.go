// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/offload"
)

// Reclaim makes blocks resident that the stages of a session offloaded to RAM against their plan,
// as far as the device has memory for them now. Forwards continue with bit-identical output. It
// returns the number of blocks. No stage may be loading.
func (k *Keeper) Reclaim(ctx context.Context, session engine.Session) (blocks int, err error) {
	for _, st := range k.stagesIn(session) {
		if !st.hasDisplaced.Load() {
			continue
		}
		n, stageErr := st.reclaim(ctx)
		blocks, err = blocks+n, errors.Join(err, stageErr)
	}
	return blocks, err
}

func (st *Stage) reclaim(ctx context.Context) (blocks int, err error) {
	st.moveMu.Lock()
	defer st.moveMu.Unlock()
	st.mu.Lock()
	displaced := st.displaced()
	st.mu.Unlock()
	if len(displaced) == 0 {
		return 0, nil
	}
	defer st.cfg.Keeper.GiveUp()()
	later := st.cfg.Keeper.pending(st)
	st.mu.Lock()
	defer st.mu.Unlock()
	was, spare := st.placements(), st.spareBytes(later)
	for chosen := st.displaced(); len(chosen) > 0; chosen = chosen[:len(chosen)-1] {
		now := slices.Clone(was)
		for _, i := range chosen {
			now[i] = offload.Rest{Kind: offload.Device}
		}
		if st.onDevice(now)-st.onDevice(was) > spare {
			continue
		}
		err := st.pauseLocked(func() error {
			copies, err := st.copyWeights(ctx, chosen, st.session.Buffer)
			if err == nil {
				st.swap(chosen, now, copies)
			}
			return err
		})
		if err != nil {
			return 0, fmt.Errorf("move blocks to device %s: %w", st.session.Device().ID, err)
		}
		return len(chosen), nil
	}
	return 0, nil
}

// displaced returns the launches that are in RAM although their plan has them on the device.
// A stage that is idle or closed has no ring, and so none. The caller holds moveMu and mu.
func (st *Stage) displaced() (launches []int) {
	if st.staging.ring == nil {
		return nil
	}
	for i := range st.launches {
		if l := &st.launches[i]; l.isDisplaced && l.rest.Kind == offload.RAM && !slices.Contains(st.lent, i) {
			launches = append(launches, i)
		}
	}
	return launches
}

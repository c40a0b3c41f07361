// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage

import (
	"context"
	"fmt"
	"slices"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/offload"
	"github.com/distorch/distorch/model/tensor"
)

// CopyToRAM copies the resident weights to RAM, as far as RAM is free, so that a later
// EvictToRAM transfers nothing. Forwards go on meanwhile.
func (st *Stage) CopyToRAM(ctx context.Context) error {
	st.moveMu.Lock()
	defer st.moveMu.Unlock()
	defer st.countRAMCopies()
	return st.makeRAMCopies(ctx)
}

// EvictToRAM is Yield for the model cache: the weights go to RAM whatever the configuration
// says. It fails with engine.ErrNoMemory if RAM cannot hold them and the stage cannot read its
// file again. No forward may be in progress.
func (st *Stage) EvictToRAM(ctx context.Context) error {
	st.moveMu.Lock()
	defer st.moveMu.Unlock()
	if st.idle {
		return nil
	}
	defer st.cfg.Keeper.GiveUp()()
	st.drain(&st.issued)
	if err := st.makeRAMCopies(ctx); err != nil {
		return err
	}
	lacksCopy := func(l launch) bool { return l.rest.Kind == offload.Device && l.resident != nil && l.ramCopy == nil }
	if !st.cfg.Turns && slices.ContainsFunc(st.launches, lacksCopy) {
		return fmt.Errorf("copy the weights of device %s to RAM: %w", st.session.Device().ID, engine.ErrNoMemory)
	}
	st.vacate()
	return nil
}

// ReturnFromRAM undoes EvictToRAM, and leaves free bytes of the device free as Resume does.
// Blocks that an earlier loan moved to RAM return too, because that loan may have ended.
func (st *Stage) ReturnFromRAM(ctx context.Context, free tensor.Bytes) error {
	if err := st.Restore(ctx); err != nil {
		return err
	}
	_, err := st.Resume(ctx, free)
	return err
}

// RunsIn reports whether the stage was loaded in the session. A device that failed has a new one.
func (st *Stage) RunsIn(session engine.Session) bool { return st.session == session }

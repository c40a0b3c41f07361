// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package group

import (
	"context"
	"errors"
	"time"

	"github.com/distorch/distorch/model/tensor"
)

// Yield releases the device to the other model of a pair, as stage.Stage.Yield does. The host window
// and open runs remain, so other members may already send the rows of the next forward. No forward
// may be in progress.
func (m *Member) Yield(ctx context.Context) error {
	m.turnMu.Lock()
	defer m.turnMu.Unlock()
	if err := m.stage.Yield(ctx); err != nil {
		return err
	}
	m.freeWorkspace()
	m.isWorkspaceLent = false
	return nil
}

// Resume undoes Yield, as stage.Stage.Resume does. After an error the member has not taken the device.
func (m *Member) Resume(ctx context.Context, free tensor.Bytes) (time.Duration, error) {
	m.turnMu.Lock()
	defer m.turnMu.Unlock()
	if m.hasWorkspace.Load() {
		return 0, nil
	}
	if keeper := m.cfg.Stage.Keeper; keeper != nil { // Step caches must not take the workspace's memory meanwhile.
		defer keeper.GiveUp()()
	}
	took, err := m.stage.Resume(ctx, free)
	if err != nil {
		return 0, err
	}
	m.isWorkspaceLent = false
	if err = m.allocateWorkspace(); err == nil {
		err = m.checkLoan() // A loan may have begun during the swap.
	}
	if err != nil {
		m.freeWorkspace()
		return 0, errors.Join(err, m.stage.Yield(ctx))
	}
	return took, nil
}

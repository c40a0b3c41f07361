// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package group

import (
	"context"
	"errors"
	"fmt"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/model/tensor"
)

// A shard's workspace may fill its GPU. Between two runs it lends that memory, so that ComfyUI can decode the video.

// canLend reports whether no run can use the member's memory. The caller holds turnMu.
func (m *Member) canLend() bool { return m.openRuns.Load() == 0 && !m.isReleased }

// Lendable returns the most device memory that Lend can free now. That is 0 while a run is open.
func (m *Member) Lendable() (n tensor.Bytes) {
	m.turnMu.Lock()
	defer m.turnMu.Unlock()
	if !m.canLend() {
		return 0
	}
	if m.hasWorkspace.Load() {
		n = m.Memory()
	}
	return n + m.stage.Lendable()
}

// Lend frees the workspace, and then offloads blocks until it has freed n bytes of the device. It returns the bytes
// freed. No run can begin while the loan needs the workspace's memory.
func (m *Member) Lend(ctx context.Context, n tensor.Bytes) (freed tensor.Bytes, err error) {
	m.turnMu.Lock()
	defer m.turnMu.Unlock()
	if !m.canLend() {
		return 0, errors.New("a video is being sampled on the device")
	}
	if m.hasWorkspace.Load() {
		m.stage.Drain()
		m.freeWorkspace()
		freed, m.isWorkspaceLent = m.Memory(), true
	}
	if freed >= n || m.stage.Lendable() == 0 {
		return freed, nil
	}
	more, err := m.stage.Lend(ctx, n-freed)
	return freed + more, err
}

// Restore undoes Lend. If the device lacks the memory, it returns an error and changes nothing.
func (m *Member) Restore(ctx context.Context) error {
	m.turnMu.Lock()
	defer m.turnMu.Unlock()
	if m.isReleased {
		return nil
	}
	if !m.isWorkspaceLent {
		return m.stage.Restore(ctx)
	}
	if err := m.reallocateWorkspace(); err != nil {
		return err
	}
	if err := m.stage.Restore(ctx); err != nil {
		m.freeWorkspace()
		return err
	}
	m.isWorkspaceLent = false
	return nil
}

// Streamed returns the bytes of weights that are transferred to the device in each forward.
func (m *Member) Streamed() tensor.Bytes {
	m.turnMu.Lock()
	defer m.turnMu.Unlock()
	if m.isReleased {
		return 0
	}
	return m.stage.Streamed()
}

// openRun counts a new run. If the workspace is lent, it first allocates that again, provided that the loan stays free.
func (m *Member) openRun() error {
	if !m.IsSharded() { // It lends nothing, so a run need not wait for a swap of models.
		m.openRuns.Add(1)
		return nil
	}
	m.turnMu.Lock()
	defer m.turnMu.Unlock()
	if m.isWorkspaceLent {
		err := m.reallocateWorkspace()
		if loanErr := m.checkLoan(); loanErr != nil {
			err = loanErr
		}
		if err != nil {
			m.freeWorkspace()
			return err
		}
		m.isWorkspaceLent = false
	}
	m.openRuns.Add(1)
	return nil
}

// checkLoan returns an error if a sharded member has allocated memory that is lent to another program.
func (m *Member) checkLoan() error {
	if !m.IsSharded() || m.cfg.Stage.Lent == nil {
		return nil
	}
	used, _, limit := m.session.Account()
	if lent := m.cfg.Stage.Lent(); lent > 0 && limit > 0 && limit-used < lent {
		return fmt.Errorf("%w: device %s has lent %v that the video needs; \"distorch lend --restore\" takes them back", engine.ErrRefused, m.session.Device().ID, lent)
	}
	return nil
}

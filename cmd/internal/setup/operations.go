// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"context"
	"fmt"

	"github.com/distorch/distorch/cmd/internal/setup/flow"
	"github.com/distorch/distorch/cmd/internal/setup/screen"
)

// runRole ends the dialog and starts the child of the stored role. A PC without PyTorch asks to install it first.
func (m *manager) runRole(ctx context.Context) error {
	stored, _ := m.snapshot()
	if stored.Role == flow.Second && stored.ComfyUI == nil && m.supervisor == nil {
		m.show(ctx, flow.Dialog{Step: flow.Preparing})
		items, err := m.system.planTorch(ctx)
		if err != nil {
			return err
		}
		if items != nil {
			m.askToInstallTorch(ctx, items)
			return nil
		}
	}
	if stored.Role != "" {
		m.startSupervisor()
	}
	m.show(ctx, flow.Dialog{})
	return nil
}

// adoptCluster stores the role in a cluster that commands have set up, if there is one.
func (m *manager) adoptCluster(context.Context) error {
	membership := m.system.readMembership()
	return m.store(func(s *storedState) {
		if s.Role == "" && membership != "" {
			s.Role, s.HasPeers = membership, true
		}
	})
}

func (m *manager) leave(ctx context.Context) error {
	if err := m.stopSupervisor(ctx); err != nil {
		return err
	}
	if _, err := m.system.leave(ctx); err != nil {
		return err
	}
	return m.store(func(s *storedState) {
		*s = storedState{Pairings: s.Pairings, ComfyUI: s.ComfyUI}
		m.survey = survey{}
	})
}

func (m *manager) installTorch(ctx context.Context) error {
	return m.system.installTorch(ctx, func(p screen.Progress) {
		m.show(ctx, flow.Dialog{Step: flow.Installing, Progress: p})
	})
}

func (m *manager) listCreated(ctx context.Context) error {
	m.show(ctx, flow.Dialog{Step: flow.AskingToRemove, Items: m.system.listCreated(ctx)})
	return nil
}

func (m *manager) remove(ctx context.Context) error {
	if how := m.system.findExternal(); how != "" {
		return fmt.Errorf("distorch also runs %s, so nothing was deleted; stop it first", how)
	}
	notes, err := m.system.leave(ctx)
	if err != nil {
		return err
	}
	m.mu.Lock()
	m.stored = storedState{ComfyUI: m.stored.ComfyUI} // not written, because removal must work on a full disk
	m.mu.Unlock()
	kept, err := m.system.deleteCreated(ctx)
	if err == nil {
		m.show(ctx, flow.Dialog{Step: flow.Removed, Items: append(notes, kept...)})
	}
	return err
}

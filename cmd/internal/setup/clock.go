// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"context"
	"time"

	"github.com/distorch/distorch/cmd/internal/setup/flow"
	"github.com/distorch/distorch/transport/identity"
)

// clockProbeTimeout limits the handshake that tests the first PC's certificate.
const clockProbeTimeout = 2 * time.Second

func (s *localSystem) checkClock(ctx context.Context, role flow.Role) *flow.WrongClock {
	conflict := s.findClockConflict(ctx, role, time.Now())
	if conflict == nil {
		return nil
	}
	return &flow.WrongClock{Today: formatDate(conflict.Now), SetupDay: formatDate(conflict.Issued)}
}

func formatDate(t time.Time) string { return t.Local().Format("2 January 2006") }

// findClockConflict tests this PC's certificates. A second PC also tests the first PC's, which may be newer.
func (s *localSystem) findClockConflict(ctx context.Context, role flow.Role, now time.Time) *identity.ClockConflict {
	dir, err := identity.OpenDir(s.Config.DataDir)
	if err != nil {
		return nil
	}
	slot := identity.SlotNode
	if role == flow.First {
		slot = identity.SlotCoordinator
	}
	creds, err := dir.Load(slot)
	if err != nil {
		return nil // The first start has not created it yet, or the child reports the damage.
	}
	if conflict := creds.CheckValidity(now); conflict != nil || role == flow.First {
		return conflict
	}
	cluster, err := dir.Cluster()
	if err != nil || len(cluster.Coordinators) == 0 {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, clockProbeTimeout)
	defer cancel()
	conn, err := creds.Dial(ctx, cluster.Coordinators[0], identity.ALPNControl, identity.Expect{})
	if err == nil {
		_ = conn.Close() // Nothing was sent.
	}
	return identity.FindClockConflict(err, now)
}

// askToSetUpAgain asks before the first PC replaces a cluster that was created with a wrong date. It requires m.mu.
func (m *manager) askToSetUpAgain() {
	action := flow.AddPC
	if m.stored.IsSinglePC {
		action = flow.UseGPUs
	}
	m.begin(flow.AskingToLeave, action)
	m.facts.Dialog.IsCoordinator = true
}

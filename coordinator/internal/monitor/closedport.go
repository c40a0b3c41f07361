// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package monitor

import (
	"context"
	"time"

	"github.com/distorch/distorch/internal/backoff"
	"github.com/distorch/distorch/store"
)

const (
	closedPortProbes   = 3 // refused connections that prove a failure
	closedPortInterval = 500 * time.Millisecond
)

// expireIfPortClosed ends the registration of a node whose port refuses connections, without
// waiting for its lease. A live node behind a firewall registers again and is then left alone.
func (m *Monitor) expireIfPortClosed(ctx context.Context, node string) {
	if m.RefusesConnections == nil {
		return
	}
	for i := range closedPortProbes {
		st := m.State.Latest()
		if st == nil {
			return
		}
		e, ok := st.Nodes[node]
		if !ok {
			return // it has deregistered
		}
		m.mu.Lock()
		before := m.expired[node]
		m.mu.Unlock()
		if before == e.Value.GetIncarnation() || !m.RefusesConnections(ctx, e.Value.GetAddress()) || ctx.Err() != nil {
			return
		}
		if i < closedPortProbes-1 {
			if !backoff.Sleep(ctx, closedPortInterval) {
				return
			}
			continue
		}
		if err := store.Expire(ctx, m.Store, store.NodeKey(node), e.Revision); err != nil {
			m.Log.Warn("cannot end the registration of a failed node; it stays registered until its lease expires", "node", e.Value.GetName(), "error", err)
			return
		}
		m.mu.Lock()
		m.expired[node] = e.Value.GetIncarnation()
		m.mu.Unlock()
		m.Log.Info("node has failed: its port refuses connections", "node", e.Value.GetName(), "address", e.Value.GetAddress())
	}
}

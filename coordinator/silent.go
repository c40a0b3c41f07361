// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"sync"
	"time"

	"github.com/distorch/distorch/internal/backoff"
	"github.com/distorch/distorch/store"
)

const (
	calls     = 3 // of a node that may be gone
	callPause = 500 * time.Millisecond
)

// absences are the nodes that were given up. A record lives as long as its lease, which
// is many seconds. Where a machine says that nobody listens any more, the agent is gone,
// and its records with it.
type absences struct {
	mu      sync.Mutex
	expired map[string]string // incarnation by id
}

func newAbsences() *absences { return &absences{expired: map[string]string{}} }

// callNode ends the registration of a node whose port is closed. One that lives, behind
// a firewall that refuses, registers again, and is then left alone.
func (c *Coordinator) callNode(ctx context.Context, node string) {
	if c.cfg.Deserted == nil {
		return
	}
	for i := range calls {
		st := c.latest()
		if st == nil {
			return
		}
		e, ok := st.Nodes[node]
		if !ok {
			return // it said goodbye
		}
		c.absences.mu.Lock()
		before := c.absences.expired[node]
		c.absences.mu.Unlock()
		if before == e.Value.GetIncarnation() || !c.cfg.Deserted(ctx, e.Value.GetAddress()) || ctx.Err() != nil {
			return
		}
		if i < calls-1 {
			if !backoff.Sleep(ctx, callPause) {
				return
			}
			continue
		}
		if err := store.Expire(ctx, c.cfg.Store, store.NodeKey(node), e.Revision); err != nil {
			c.log.Warn("a node that is gone stays registered until its lease ends", "node", e.Value.GetName(), "error", err)
			return
		}
		c.absences.mu.Lock()
		c.absences.expired[node] = e.Value.GetIncarnation()
		c.absences.mu.Unlock()
		c.log.Info("node is gone", "node", e.Value.GetName(), "address", e.Value.GetAddress())
	}
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelfiles

import (
	"context"
	"errors"
	"time"

	"github.com/distorch/distorch/agent/catalog"
	"github.com/distorch/distorch/agent/weights"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// checkCached returns an error if a cached copy no longer matches the downloaded bytes, and queues
// the copy for repair.
func (c *hashIndex) checkCached(path, model, sums string) error {
	if c.check == nil {
		return nil
	}
	err := c.check(path, model, sums)
	if d, ok := errors.AsType[*weights.DamagedError](err); ok {
		c.mu.Lock()
		c.damaged = append(c.damaged, d)
		c.mu.Unlock()
		c.signal()
	}
	return err
}

// findDamaged reports whether any cached copy no longer has the model id that it was downloaded
// with. Such a copy would pass for a new model.
func (c *hashIndex) findDamaged(l *catalog.Listing) (found bool) {
	for _, e := range l.Entries {
		if c.checkCached(e.Path, e.Record.Id, c.version(e.Path).Sums) != nil { // renew says so
			found = true
		}
	}
	return found
}

// nextDamaged returns the next copy to repair, or nil.
func (c *hashIndex) nextDamaged() *weights.DamagedError {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.damaged) == 0 {
		return nil
	}
	d := c.damaged[0]
	c.damaged = c.damaged[1:]
	return d
}

// mayRepair limits repairs to one per model and rehashInterval, so that a failing disk does not
// saturate the network.
func (c *hashIndex) mayRepair(model string, now time.Time) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if at, was := c.repaired[model]; was && now.Sub(at) < rehashInterval {
		return false
	}
	if c.repaired == nil {
		c.repaired = map[string]time.Time{}
	}
	c.repaired[model] = now
	return true
}

// repair frees the stages that use a damaged copy, and downloads the differing chunks again.
func (m *Manager) repair(ctx context.Context, d *weights.DamagedError) {
	m.log.Warn("stopped using a damaged file", "error", d)
	m.InUse.MarkChanged(d.Path)
	m.cfg.OnDamaged()
	if err := m.rescan(ctx, time.Now()); err != nil {
		m.log.Warn("cannot scan the model folders", "error", err)
	}
	if !m.hashes.mayRepair(d.Model, time.Now()) {
		m.log.Warn("a copy is damaged again soon after its repair; the disk may be failing", "path", d.Path)
		return
	}
	e, err := store.Get(ctx, m.cfg.Store, store.ModelKey(d.Model))
	if err == nil {
		_, err = m.fetch(ctx, Ref{ID: d.Model, Name: e.Value.Name}, nil, func(*pb.WeightsCopy) error { return nil })
	}
	if err != nil && ctx.Err() == nil {
		m.log.Warn("cannot repair a damaged copy; retrying when it is needed", "path", d.Path, "error", err)
	}
}

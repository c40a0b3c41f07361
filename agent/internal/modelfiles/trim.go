// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelfiles

import (
	"context"
	"path"
	"slices"
	"time"

	"github.com/distorch/distorch/agent/weights"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/model/naming"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// replacedCheckInterval is how often the copies are compared with the other nodes' files.
const replacedCheckInterval = 2 * time.Minute

// TrimCache deletes idle copies when the disk's owner needs the space, until ctx ends. It needs no coordinator.
func (m *Manager) TrimCache(ctx context.Context) {
	m.cfg.Cache.KeepTrimmed(ctx, m.hashes.isNeededNow, m.log, func() {
		_ = m.rescan(ctx, time.Now()) // WatchFolders repeats it, and logs the error.
	})
}

// isNeededNow reports whether a guest child or a loaded stage uses a model. A stage that was evicted to RAM does not
// count, because it may stay there for days.
func (c *hashIndex) isNeededNow(model string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	use := c.uses[model]
	return use.isLocal && use.isActive() || c.pins[model] > 0
}

// RemoveReplacedCopies deletes idle copies whose original has been replaced, until ctx ends. It does nothing unless
// the cache has a minimum of free space.
func (m *Manager) RemoveReplacedCopies(ctx context.Context) {
	if m.cfg.Cache == nil || m.cfg.Cache.MinFree == nil {
		return
	}
	for backoff.Sleep(ctx, replacedCheckInterval) {
		for _, c := range m.listReplacedCopies(ctx) {
			if err := m.cfg.Cache.Delete(c.Model); err != nil {
				m.log.Debug("cannot delete the copy of a replaced file", "model", c.Name, "error", err)
				continue
			}
			m.log.Info("copy of a replaced file deleted", "model", c.Name)
			_ = m.rescan(ctx, time.Now()) // WatchFolders repeats it, and logs the error.
		}
	}
}

// listReplacedCopies returns the idle copies of which no node has the original, while another node has a different
// original of the same name. It returns none if the store does not answer.
func (m *Manager) listReplacedCopies(ctx context.Context) []weights.Cached {
	orphans := slices.DeleteFunc(m.cfg.Cache.List(), func(c weights.Cached) bool {
		holders, err := store.List(ctx, m.cfg.Store, store.Holders(c.Model))
		return err != nil || slices.ContainsFunc(holders.Entries, isOriginal)
	})
	if len(orphans) == 0 {
		return nil
	}
	all, err := store.List(ctx, m.cfg.Store, store.AllHolders())
	if err != nil {
		return nil
	}
	modelsByName := map[string]string{}
	for _, e := range all.Entries {
		if isOriginal(e) && e.Value.Node != m.cfg.NodeID {
			for _, file := range e.Value.Paths {
				modelsByName[path.Base(naming.Normal(file))] = e.Value.Model
			}
		}
	}
	return slices.DeleteFunc(orphans, func(c weights.Cached) bool {
		successor := modelsByName[naming.Normal(c.Name)]
		return successor == "" || successor == c.Model || c.IsOpen || m.hashes.isNeededNow(c.Model)
	})
}

func isOriginal(e store.Entry[*pb.HolderRecord]) bool { return !e.Value.Cached }

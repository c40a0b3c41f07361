// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelfiles

import (
	"context"
	"log/slog"
	"slices"
	"time"

	"github.com/distorch/distorch/agent/catalog"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/store"
)

const (
	// pendingDelay is the pause before the first batch of pending files. It leaves the disk
	// and etcd to the deployments that load at the node's start.
	pendingDelay = 2 * time.Second
	// fewFiles is the number of files up to which each is logged and announced by itself.
	fewFiles = 64
)

// announcePending reads and announces, in batches, the files that earlier looks have postponed.
// It waits while the node computes, and pauses after each batch for as long as the batch took.
// It returns when no file is pending, a batch makes no progress, or ctx ends.
func (m *Manager) announcePending(ctx context.Context) {
	f := &m.folders
	pause := pendingDelay
	for pending := f.Listing().Pending; pending > 0; {
		if !backoff.Sleep(ctx, pause) {
			return
		}
		if _, err := m.waitIdle(ctx, maxHashDelay, nil); err != nil {
			return
		}
		f.mu.Lock()
		began := time.Now()
		err := m.scanAndAnnounce(ctx, f.LookNext)
		f.mu.Unlock()
		pause = time.Since(began)
		l := f.Listing()
		if err != nil && l.Pending >= pending {
			return // the next periodic look logs the error
		}
		if pending = l.Pending; pending == 0 {
			m.log.Info("the model folders are announced", "files", len(l.Entries), "unlisted_files", l.Unlisted)
		}
	}
}

// deployedNames returns the file names of the models and LoRAs of all plans. It returns nil if
// the plans cannot be read: those files are then read when a plan is loaded.
func (m *Manager) deployedNames(ctx context.Context) (names []string) {
	plans, err := store.List(ctx, m.cfg.Store, store.Plans())
	if err != nil {
		m.log.Debug("cannot read the plans to find their files first", "error", err)
		return nil
	}
	for _, e := range plans.Entries {
		names = append(names, e.Value.GetModelName())
		for _, f := range e.Value.GetRecorded().GetFiles() {
			names = append(names, f.GetName())
		}
		for _, l := range e.Value.GetLoras() {
			names = append(names, l.GetName())
		}
	}
	return names
}

// fileNames returns refs and, for each that is the id of a known model, that model's file name.
func (m *Manager) fileNames(ctx context.Context, refs ...string) []string {
	names := slices.Clone(refs)
	for _, ref := range refs {
		if checkpoint.IsCheckpointName(ref) {
			continue // It is no id. This saves a request before each prompt.
		}
		if model, err := store.Get(ctx, m.cfg.Store, store.ModelKey(ref)); err == nil {
			names = append(names, model.Value.GetName())
		}
	}
	return names
}

// isComplete reports whether a listing describes every file.
func isComplete(l *catalog.Listing) bool { return l.Pending+l.Unlisted == 0 }

func hasManyFiles(l *catalog.Listing) bool { return len(l.Entries)+l.Pending > fewFiles }

// fileLogLevel returns the level of log lines about single files: debug if there are many.
func fileLogLevel(l *catalog.Listing) slog.Level {
	if hasManyFiles(l) {
		return slog.LevelDebug
	}
	return slog.LevelInfo
}

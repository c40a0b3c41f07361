// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/coordinator/comfy/internal/promptcore"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/store/records"
)

const (
	// maxDemandReads is the number of bodies that are tried to learn the files of a restored demand.
	maxDemandReads = 16
	// reconnectTime is how long frames are kept for the clients of restored prompts.
	reconnectTime = 10 * time.Minute
)

// runTerm restores the queue, calls ready, and dispatches until ctx ends or the server is deposed.
func (s *Server) runTerm(ctx context.Context, ready func()) error {
	ctx, stop := context.WithCancelCause(ctx)
	var background sync.WaitGroup
	defer background.Wait()
	defer s.runs.Wait()
	defer stop(nil)
	s.term = ctx
	s.beginTerm(ctx, stop)
	s.dispatcher.loadTimes(ctx)
	restored, err := s.restore(ctx)
	if err != nil {
		if ctx.Err() != nil {
			return nil
		}
		return fmt.Errorf("restore the queue: %w", err)
	}
	defer time.AfterFunc(reconnectTime, s.hub.forgetMissed).Stop()
	background.Go(func() { s.loadDemands(ctx, restored) })
	background.Go(func() { s.collectBlobs(ctx) })
	background.Go(func() { s.monitor.announce(ctx) })
	background.Go(func() { s.batchRunner.feedBatches(ctx) })
	background.Go(func() { s.batchRunner.purgeBatches(ctx) })
	ready()
	s.dispatcher.dispatch(ctx)
	if err := context.Cause(ctx); errors.Is(err, records.ErrFenced) {
		return err
	}
	return nil
}

// restore reads the records of an earlier server and resumes its runs. It reads no blob.
func (s *Server) restore(ctx context.Context) ([]*entry, error) {
	var entries []*entry
	var states []promptcore.Record
	err := s.records.List(ctx, promptsPrefix, func(key string, value []byte) error {
		e, state, err := decodeEntry(key, value)
		if err != nil {
			s.log.Error("skipping a prompt whose record is damaged; a backup may have it", "error", err)
			return nil
		}
		entries, states = append(entries, e), append(states, state)
		return nil
	})
	if err != nil {
		return nil, err
	}
	if err := errors.Join(s.restoreState(ctx), s.restoreOutputs(ctx, entries), s.history.restore(ctx, &s.runs), s.batchRunner.restoreBatches(ctx, entries)); err != nil {
		return nil, err
	}
	s.restoreEntries(entries, states)
	return entries, nil
}

// restoreEntries gives each entry the state that follows from its record.
func (d *driver) restoreEntries(entries []*entry, states []promptcore.Record) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for i, e := range entries {
		d.queue.seq = e.seq + 1
		d.queue.count(e)
		d.demands.retain(e, false)
		d.demands.replacePins(nil, deliveredFiles(e))
		d.bodyFolder.Retain(e.digest)
		if e.hasClient && e.batch == "" {
			d.hub.expect(e.client)
		}
		var actions []promptcore.Action
		e.life, actions = promptcore.Restore(states[i])
		for _, action := range actions {
			d.perform(e, action, &effects{})
		}
	}
	d.demands.mu.Lock()
	d.demands.isRestored = true
	d.demands.mu.Unlock()
	if len(entries) > 0 {
		d.log.Info("restored the queue", "pending", d.queue.pending, "running", len(d.queue.running))
	}
}

func (d *driver) restoreState(ctx context.Context) error {
	return d.records.List(ctx, statePrefix, func(key string, value []byte) (err error) {
		d.mu.Lock()
		defer d.mu.Unlock()
		switch key {
		case pausedKey:
			d.paused = true
		case routesKey:
			if err := d.routes.restore(value); err != nil {
				d.log.Error("the record of allowed routes is damaged; allow them again with `distorch comfy routes allow`", "error", err)
			}
		case numberKey:
			d.number, err = strconv.ParseInt(string(value), 10, 64)
		}
		return err
	})
}

// loadDemands reads one body for each demand of the restored entries, to learn which files are pinned.
// It repeats failed reads until ctx ends. Prompts of batches need no read, because a batch pins its own files.
func (d *driver) loadDemands(ctx context.Context, restored []*entry) {
	unread := map[string][]*entry{} // by demand
	for _, e := range restored {
		if e.batch == "" {
			unread[e.demand] = append(unread[e.demand], e)
		}
	}
	for _, e := range restored {
		if unread[e.demand] == nil {
			d.demands.skip(e.demand)
		}
	}
	for {
		var g errgroup.Group
		g.SetLimit(parallelReads)
		for _, entries := range unread {
			if ctx.Err() == nil {
				g.Go(func() error { return d.retry(ctx, "read a prompt", func() error { return d.loadDemand(ctx, entries) }) })
			}
		}
		_ = g.Wait() //nolint:errcheck // it fails only when the server stops
		for demand, entries := range unread {
			unread[demand] = slices.DeleteFunc(entries, func(e *entry) bool { return e.body.Load() != nil })
			if len(unread[demand]) == 0 || !d.demands.lacksFiles(demand) {
				delete(unread, demand)
			}
		}
		if len(unread) == 0 || !backoff.Sleep(ctx, rereadInterval) {
			return
		}
	}
}

// loadDemand reads the bodies of entries with one demand until its files are known. It fails only when
// ctx ends, or while the whole blob store is unreachable.
func (d *driver) loadDemand(ctx context.Context, entries []*entry) error {
	for _, e := range entries[:min(len(entries), maxDemandReads)] {
		if !d.demands.lacksFiles(e.demand) {
			return nil
		}
		limited, cancel := context.WithTimeout(ctx, readTimeout)
		_, err := d.loadBody(limited, e)
		cancel()
		if ctx.Err() != nil || d.isOutage(ctx, err) {
			return err
		}
	}
	d.demands.skip(entries[0].demand)
	return nil
}

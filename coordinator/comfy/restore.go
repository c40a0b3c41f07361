// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/coordinator/comfy/internal/documents"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/farm/records"
)

const (
	collectInterval = time.Second
	sweepInterval   = time.Hour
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
	s.loadTimes(ctx)
	if s.cfg.Records != nil {
		s.writer = records.NewWriter(func(changes []records.Change) error {
			err := s.cfg.Records.Commit(ctx, changes)
			if errors.Is(err, records.ErrFenced) {
				stop(err)
			}
			if err != nil && ctx.Err() != nil {
				return fmt.Errorf("%w: %w", errTermEnded, err)
			}
			return err
		})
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
	}
	background.Go(func() { s.feedBatches(ctx) })
	background.Go(func() { s.purgeBatches(ctx) })
	ready()
	s.dispatch(ctx)
	if err := context.Cause(ctx); errors.Is(err, records.ErrFenced) {
		return err
	}
	return nil
}

// restore reads the records of an earlier server and resumes its runs. It reads no blob.
func (s *Server) restore(ctx context.Context) ([]*entry, error) {
	var entries []*entry
	err := s.cfg.Records.List(ctx, promptsPrefix, func(key string, value []byte) error {
		e, err := decodeEntry(key, value)
		entries = append(entries, e)
		return err
	})
	if err != nil {
		return nil, err
	}
	if err := errors.Join(s.restoreState(ctx), s.restoreHistory(ctx), s.restoreBatches(ctx, entries)); err != nil {
		return nil, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, e := range entries {
		s.queue.seq = e.seq + 1
		s.queue.count(e)
		s.demands.retain(e, false)
		s.bodyFolder.Retain(e.digest)
		s.queue.add(e)
		if e.hasClient && e.batch == "" {
			s.hub.expect(e.client)
		}
		if lease := s.resumption(e); lease != nil {
			e.adopted = true
			s.startTiming(e, lease.Worker(), "", false)
			s.launch(ctx, e, lease)
		}
	}
	s.demands.mu.Lock()
	s.demands.isRestored = true
	s.demands.mu.Unlock()
	if len(entries) > 0 {
		s.log.Info("restored the queue", "pending", s.queue.pending, "running", len(s.queue.running))
	}
	return entries, nil
}

// resumption returns the lease that continues or ends a restored entry, or nil if the entry waits for a worker.
func (s *Server) resumption(e *entry) Lease {
	adopter, canAdopt := s.cfg.Backend.(Adopter)
	switch {
	case canAdopt && len(e.checkpoint) > 0:
		lease := adopter.Adopt(e.worker, e.checkpoint)
		if e.interrupted {
			lease.Interrupt()
		}
		return lease
	case e.interrupted:
		return endedLease{e.worker, ErrInterrupted}
	case e.needsKey && e.batch == "": // a batch gets its key back if it is sent again
		return endedLease{e.worker, errKeyNotStored()}
	}
	e.worker, e.checkpoint = "", nil
	return nil
}

func (s *Server) restoreState(ctx context.Context) error {
	return s.cfg.Records.List(ctx, statePrefix, func(key string, value []byte) (err error) {
		s.mu.Lock()
		defer s.mu.Unlock()
		switch key {
		case pausedKey:
			s.paused = true
		case numberKey:
			s.number, err = strconv.ParseInt(string(value), 10, 64)
		}
		return err
	})
}

// loadDemands reads one body for each demand of the restored entries, to learn which files are pinned.
func (s *Server) loadDemands(ctx context.Context, restored []*entry) {
	var g errgroup.Group
	g.SetLimit(parallelReads)
	byDemand := map[string][]*entry{}
	for _, e := range restored {
		byDemand[e.demand] = append(byDemand[e.demand], e)
	}
	for _, entries := range byDemand {
		if ctx.Err() != nil {
			break
		}
		g.Go(func() error { return s.retry(ctx, "read a prompt", func() error { return s.loadDemand(ctx, entries) }) })
	}
	_ = g.Wait() //nolint:errcheck // it fails only when the server stops
}

// loadDemand loads the demand that entries share, from the first one whose body still exists.
func (s *Server) loadDemand(ctx context.Context, entries []*entry) error {
	for _, e := range entries {
		if p, err := s.demandOf(ctx, e); err != nil || len(p.Classes) > 0 {
			return err
		}
	}
	return nil
}

// collectBlobs deletes the blobs that no record names, until ctx ends.
func (s *Server) collectBlobs(ctx context.Context) {
	confirm := func() error { return s.writer.Submit(records.Change{Key: sweepKey}).Wait() }
	var swept time.Time
	for backoff.Sleep(ctx, collectInterval) {
		isSweepDue := time.Since(swept) >= sweepInterval
		for _, folder := range []*documents.Folder{s.bodyFolder, s.historyFolder} {
			err := folder.Collect(ctx)
			if err == nil && isSweepDue {
				swept, err = time.Now(), folder.Sweep(ctx, confirm)
			}
			if err != nil && ctx.Err() == nil {
				s.log.Warn("cannot delete unused blobs of the queue", "error", err)
			}
		}
	}
}

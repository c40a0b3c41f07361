// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/farm/batch"
	"github.com/distorch/distorch/internal/farm/records"
)

const (
	feedInterval = time.Second
	// feedSize is the number of prompts that are queued at a time. They fit into one transaction.
	feedSize = records.MaxChanges / 2
	// minQueued is the number of prompts that a batch may have in a crowded queue. It keeps the workers busy
	// between two feeds, and it lets a new batch take its turn beside a large one.
	minQueued = 100
)

// feedBatches adds the missing prompts of all batches to the queue, until ctx ends. A batch is committed
// before any of its prompts, so this loop also completes a batch after a crash.
func (s *Server) feedBatches(ctx context.Context) {
	b := s.batches
	_ = s.retry(ctx, "stop the prompts of cancelled batches", func() error { //nolint:errcheck // it fails only when the server stops
		b.control.Lock()
		defer b.control.Unlock()
		return s.stopEndedPrompts()
	})
	ticker := time.NewTicker(feedInterval)
	defer ticker.Stop()
	for ctx.Err() == nil {
		statuses := b.store.Statuses()
		s.pinBatchFiles(ctx, statuses)
		for _, status := range slices.Backward(statuses) {
			if status.Waiting > 0 {
				b.setProblem(status.ID, s.feedBatch(ctx, status.ID))
			}
		}
		select {
		case <-ctx.Done():
		case <-b.wake:
		case <-ticker.C:
		}
	}
}

func (b *batches) setProblem(id string, err error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	delete(b.problems, id)
	if err != nil {
		b.problems[id] = err.Error()
	}
}

// feedBatch queues some missing prompts of a batch, and asks for another round if it queued any.
func (s *Server) feedBatch(ctx context.Context, id string) error {
	b := s.batches
	b.control.Lock()
	defer b.control.Unlock()
	header, _ := b.store.Header(id)
	indexes := b.store.Unqueued(id, feedSize)
	if len(indexes) == 0 {
		return nil
	}
	d, err := b.definition(ctx, id)
	if errors.Is(err, errDefinitionLost) { // These prompts can never run, and a client may be waiting for them.
		return errors.Join(err, b.store.EndWithoutOutput(id, batch.Failed, b.store.Unqueued(id, batch.MaxPrompts)...))
	}
	if err != nil {
		return err
	}
	indexes = indexes[:min(len(indexes), s.feedAllowance(d, b.store.Queued(id)))]
	entries := make([]*entry, len(indexes))
	for i, index := range indexes {
		body, err := d.body(index, newUUID(), nil)
		if err != nil {
			return err
		}
		e := newEntry(body, s.numberOf(submission{}), time.Now())
		e.owner, e.batch, e.index, e.needsKey = header.Client, id, index, d.NeedsKey
		e.hasClient = true // No socket has the empty id. Without a client, previews would go to every socket.
		e.body.Store(nil)
		entries[i] = e
	}
	for len(entries) > 0 {
		b.store.SetQueued(id, true, indexes...) // A prompt may end before accept returns.
		if err = s.accept(ctx, entries...); err == nil {
			b.wakeUp()
			return nil
		}
		b.store.SetQueued(id, false, indexes...)
		if !errors.Is(err, errQueueFull) {
			break
		}
		entries, indexes = entries[:len(entries)/2], indexes[:len(indexes)/2]
	}
	return err
}

// feedAllowance returns how many more prompts a batch may queue. Batches leave half of the queue's limits
// to single prompts, and add the rest of their prompts as the queue drains.
func (s *Server) feedAllowance(d *batchDefinition, queued int) int {
	size := int64(len(d.Prompt.Graph) + 2*len(d.Extra) + 1024)
	s.mu.Lock()
	defer s.mu.Unlock()
	free := min(s.cfg.MaxPending/2-s.queue.pending, int((s.cfg.MaxQueueBytes/2-s.queue.bytes)/size))
	return max(free, min(minQueued, s.cfg.MaxPending/2)-queued, 1-queued, 0)
}

// stopEndedPrompts removes the prompts that have an outcome, or no batch any more, from the queue. It
// interrupts those that run. batches.control is held.
func (s *Server) stopEndedPrompts() error {
	hasEnded := func(e *entry) bool {
		return e.batch != "" && s.batches.store.Outcome(e.batch, e.index) != batch.Pending
	}
	if _, err := s.interruptWhere(hasEnded); err != nil {
		return err
	}
	_, err := s.withdraw(func() []*entry {
		return slices.DeleteFunc(s.queue.unsorted(), func(e *entry) bool { return !hasEnded(e) })
	})
	if err != nil {
		return err
	}
	_, err = s.interruptWhere(hasEnded) // A prompt may have started in between.
	return err
}

// deleteBatch deletes a batch and stops its prompts. batches.control is held.
func (s *Server) deleteBatch(id string) error {
	b := s.batches
	status, _ := b.store.Status(id)
	if err := b.store.Delete(id); err != nil {
		return err
	}
	b.mu.Lock()
	delete(b.withKeys, id)
	delete(b.problems, id)
	delete(b.crashes, id)
	delete(b.definitions, id)
	b.mu.Unlock()
	if status.Waiting == 0 {
		return nil
	}
	return s.stopEndedPrompts()
}

// purgeBatches deletes the oldest finished batches and frees the space of deleted ones, until ctx ends.
func (s *Server) purgeBatches(ctx context.Context) {
	b := s.batches
	purge := func() (err error) {
		b.control.Lock()
		for _, id := range b.store.Expired() {
			err = errors.Join(err, s.deleteBatch(id))
		}
		b.control.Unlock()
		return errors.Join(err, b.store.Purge(ctx))
	}
	for backoff.Sleep(ctx, collectInterval) && s.retry(ctx, "delete old batches", purge) == nil {
	}
}

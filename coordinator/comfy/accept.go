// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"errors"
	"fmt"
	"math"
	"net/http"
	"strconv"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/internal/farm/blobstore"
	"github.com/distorch/distorch/internal/farm/records"
)

// maxRecordBytes bounds the record of a new prompt, which holds ids that the client chooses.
const maxRecordBytes = 4096

// maxWriteDelay is how long a transaction may remain unconfirmed before new prompts are refused.
// A prompt that is already being written cannot be refused, because the write may have succeeded.
const maxWriteDelay = 15 * time.Second

var (
	errQueueFull = errors.New("the queue is full")
	errLongIDs   = fmt.Errorf("prompt_id, client_id, number and the workflow's id take more than %d bytes; shorten them", maxRecordBytes)
)

// accept makes entries durable and queues them. After an error, none of them is queued.
// Fewer than records.MaxChanges entries are written atomically.
func (s *Server) accept(ctx context.Context, entries ...*entry) error {
	if delay := s.writer.Delay(); delay > maxWriteDelay {
		return fmt.Errorf("etcd has not confirmed a write for %s; check the coordinators with `distorch coordinators`, and send the prompt again", delay.Round(time.Second))
	}
	if err := s.reserve(ctx, entries); err != nil {
		return err
	}
	err := s.storeEntries(ctx, entries)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.queue.reserved -= len(entries)
	for _, e := range entries {
		if err != nil {
			s.unreserve(e)
			continue
		}
		s.queue.add(e)
		s.cfg.Events.Emit(event.PromptQueued{Prompt: e.id, Queue: s.queue.remaining()})
	}
	if err == nil {
		s.tellQueue()
		s.wakeUp()
	}
	return err
}

// reserve counts entries against the queue's limits, gives them their sequence numbers and pins their files.
func (s *Server) reserve(ctx context.Context, entries []*entry) error {
	capacity := int64(math.MaxInt64)
	var size, recordSize int64
	for _, e := range entries {
		size += e.size
		if s.cfg.Records == nil {
			continue
		}
		if e.recordSize = e.change().Size() + digestBytes; e.recordSize > maxRecordBytes {
			return errLongIDs
		}
		recordSize += e.recordSize
	}
	if s.cfg.Records != nil {
		capacity = s.cfg.Records.Capacity(ctx)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	q := s.queue
	if q.pending+q.reserved+len(entries) > s.cfg.MaxPending || q.bytes+size > s.cfg.MaxQueueBytes {
		return fmt.Errorf("%w: %d prompts of %d MiB are queued; send this one again when some are done", errQueueFull, q.pending, q.bytes>>20)
	}
	if q.recordBytes+s.history.recordBytes+recordSize > capacity {
		return fmt.Errorf("%w: etcd has no space for more than the %d queued prompts; send this one again when some are done, or raise coordinator.etcd.quota", errQueueFull, q.pending)
	}
	q.reserved += len(entries)
	for _, e := range entries {
		e.seq = q.seq
		q.seq++
		q.count(e)
		s.demands.retain(e, true)
	}
	return nil
}

// unreserve returns what an entry counts against the limits. s.mu is held.
func (s *Server) unreserve(e *entry) {
	s.queue.uncount(e)
	s.demands.release(e)
}

// storeEntries writes the bodies, and then the records that name them.
func (s *Server) storeEntries(ctx context.Context, entries []*entry) error {
	if s.cfg.Records == nil {
		return nil
	}
	var g errgroup.Group
	g.SetLimit(parallelReads)
	for _, e := range entries {
		if e.batch == "" {
			g.Go(func() error { return s.storeBody(ctx, e) })
		}
	}
	err := g.Wait()
	if err == nil {
		err = s.commitEntries(entries)
	}
	if err != nil && !errors.Is(err, errTermEnded) { // otherwise the records may exist
		for _, e := range entries {
			s.bodyFolder.Release(e.digest)
		}
	}
	return err
}

// commitEntries writes the records of new entries and the next prompt number. It waits for the
// outcome even if the client has gone.
func (s *Server) commitEntries(entries []*entry) error {
	changes := make([]records.Change, len(entries), len(entries)+1)
	for i, e := range entries {
		changes[i] = e.change()
	}
	s.mu.Lock()
	receipt := s.writer.Submit(append(changes, records.Change{Key: numberKey, Value: strconv.AppendInt(nil, s.number, 10)})...)
	s.mu.Unlock()
	err := receipt.Wait()
	if err != nil && len(entries) > 1 { // they may have needed several transactions
		return errors.Join(err, s.writer.Submit(deletions(entries)...).Wait())
	}
	return err
}

// refuse answers a request whose change the queue could not take or store.
func (s *Server) refuse(w http.ResponseWriter, err error) {
	status, refused := http.StatusServiceUnavailable, &refusal{Kind: "storage_unavailable", Message: "The queue's storage is unavailable", Details: err.Error()}
	switch {
	case errors.Is(err, errQueueFull):
		status, refused.Kind, refused.Message = http.StatusTooManyRequests, "queue_full", "The queue is full"
	case errors.Is(err, errLongIDs):
		status, refused.Kind, refused.Message = http.StatusBadRequest, "invalid_prompt", "The prompt's ids are too long"
	case errors.Is(err, blobstore.ErrFull):
		status, refused.Kind, refused.Message = http.StatusInsufficientStorage, "storage_full", "The queue's storage is full"
	}
	if status >= http.StatusInternalServerError {
		s.log.Warn("cannot use the queue's storage", "error", err)
	}
	answer(w, status, refused.Body())
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/coordinator/comfy/internal/promptcore"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
	"github.com/distorch/distorch/store/records"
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
func (d *driver) accept(ctx context.Context, entries ...*entry) error {
	if delay := d.writer.Delay(); delay > maxWriteDelay {
		return fmt.Errorf("etcd has not confirmed a write for %s; check the coordinators with `distorch coordinators`, and send the prompt again", delay.Round(time.Second))
	}
	if err := d.reserve(ctx, entries); err != nil {
		return err
	}
	err := d.storeEntries(ctx, entries)
	result := promptcore.Accepted
	if err != nil {
		result = promptcore.Refused
	}
	d.sendTo(result, func() []*entry {
		d.queue.reserved -= len(entries)
		return entries
	})
	return err
}

// reserve counts entries against the queue's limits, gives them their sequence numbers and pins their files.
func (d *driver) reserve(ctx context.Context, entries []*entry) error {
	var size, recordSize int64
	for _, e := range entries {
		size += e.size
		if e.recordSize = e.change().Size() + digestBytes; e.recordSize > maxRecordBytes {
			return errLongIDs
		}
		recordSize += e.recordSize
	}
	capacity := d.records.Capacity(ctx)
	d.mu.Lock()
	defer d.mu.Unlock()
	q := d.queue
	if q.pending+q.reserved+len(entries) > d.cfg.MaxPending || q.bytes+size > d.cfg.MaxQueueBytes {
		return fmt.Errorf("%w: %d prompts of %d MiB are queued; send this one again when some are done", errQueueFull, q.pending, q.bytes>>20)
	}
	if q.recordBytes+d.history.usedRecordBytes()+recordSize > capacity {
		return fmt.Errorf("%w: etcd has no space for more than the %d queued prompts; send this one again when some are done, or raise coordinator.etcd.quota", errQueueFull, q.pending)
	}
	q.reserved += len(entries)
	for _, e := range entries {
		e.seq = q.seq
		q.seq++
		q.count(e)
		d.demands.retain(e, true)
	}
	return nil
}

// unreserve returns what an entry counts against the limits. d.mu is held.
func (d *driver) unreserve(e *entry) {
	d.queue.uncount(e)
	d.demands.release(e)
}

// storeEntries writes the bodies, and then the records that name them.
func (d *driver) storeEntries(ctx context.Context, entries []*entry) error {
	var g errgroup.Group
	g.SetLimit(parallelReads)
	for _, e := range entries {
		if e.batch == "" {
			g.Go(func() error { return d.storeBody(ctx, e) })
		}
	}
	err := g.Wait()
	if err == nil {
		err = d.commitEntries(entries)
	}
	if err != nil && !errors.Is(err, errTermEnded) { // otherwise the records may exist
		for _, e := range entries {
			d.bodyFolder.Release(e.digest)
		}
	}
	return err
}

// commitEntries writes the records of new entries and the next prompt number. It waits for the
// outcome even if the client has gone.
func (d *driver) commitEntries(entries []*entry) error {
	changes := make([]records.Change, len(entries), len(entries)+1)
	for i, e := range entries {
		changes[i] = e.change()
	}
	d.mu.Lock()
	receipt := d.writer.Submit(append(changes, records.Change{Key: numberKey, Value: strconv.AppendInt(nil, d.number, 10)})...)
	d.mu.Unlock()
	err := receipt.Wait()
	if err != nil && len(entries) > 1 { // they may have needed several transactions
		return errors.Join(err, d.writer.Submit(deletions(entries)...).Wait())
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

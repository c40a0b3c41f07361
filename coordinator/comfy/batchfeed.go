// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"
	"uuid"

	"github.com/distorch/distorch/coordinator/farm/batch"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/store/records"
)

const (
	feedInterval = time.Second
	// feedSize is the number of prompts that are queued at a time. They fit into one transaction.
	feedSize = records.MaxChanges / 2
	// minQueued is the number of prompts that a batch may have in a crowded queue. It keeps the workers busy
	// between two feeds, and it lets a new batch take its turn beside a large one.
	minQueued = 100
)

// batchRunner applies batches to the queue. It adds their prompts, pins their files, and holds back or
// removes the prompts of a batch that is paused or has ended.
type batchRunner struct {
	*driver
	// After restoreBatches, only feedBatches uses these fields.
	pins    map[string]bool            // by batch; false until the files of a restored batch are known
	reads   map[string]*definitionRead // by batch; reads whose result has not been taken
	readers sync.WaitGroup
}

func newBatchRunner(d *driver) *batchRunner {
	return &batchRunner{driver: d, pins: map[string]bool{}, reads: map[string]*definitionRead{}}
}

// definitionRead is the read of a batch's definition in the background.
type definitionRead struct {
	pending    error         // the error to report until done is closed
	done       chan struct{} // closed when the following fields are set
	definition *batchDefinition
	err        error
}

// feedBatches adds the missing prompts of all batches to the queue, until ctx ends. A batch is committed
// before any of its prompts, so this loop also completes a batch after a crash.
func (r *batchRunner) feedBatches(ctx context.Context) {
	defer r.readers.Wait()
	b := r.batches
	_ = r.retry(ctx, "stop the prompts of cancelled batches", func() error { //nolint:errcheck // it fails only when the server stops
		b.control.Lock()
		defer b.control.Unlock()
		return r.stopEndedPrompts()
	})
	ticker := time.NewTicker(feedInterval)
	defer ticker.Stop()
	for ctx.Err() == nil {
		statuses := b.store.Statuses()
		r.releaseFinished(statuses)
		for _, status := range slices.Backward(statuses) {
			if status.Waiting > 0 {
				b.setProblem(status.ID, r.feedBatch(ctx, status.ID))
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

// awaitDefinition returns a batch's definition. It waits for at most maxReadWait, and not at all while
// reads of that batch fail or hang, so that one bad blob does not delay the other batches.
func (r *batchRunner) awaitDefinition(ctx context.Context, id string) (*batchDefinition, error) {
	read := r.reads[id]
	if read == nil {
		read = r.startRead(ctx, id, fmt.Errorf("read batch %s: %s has not answered yet", id, r.blobs))
		select {
		case <-read.done:
		case <-time.After(maxReadWait):
		}
	}
	select {
	case <-read.done:
	default:
		return nil, read.pending
	}
	delete(r.reads, id)
	if read.err != nil && !errors.Is(read.err, errDefinitionLost) {
		r.startRead(ctx, id, read.err)
	}
	return read.definition, read.err
}

func (r *batchRunner) startRead(ctx context.Context, id string, pending error) *definitionRead {
	read := &definitionRead{pending: pending, done: make(chan struct{})}
	r.reads[id] = read
	r.readers.Go(func() {
		defer close(read.done)
		limited, cancel := context.WithTimeout(ctx, bodyTimeout)
		defer cancel()
		if read.definition, read.err = r.batches.definition(limited, id); read.err != nil && ctx.Err() == nil && !r.isOutage(ctx, read.err) {
			r.demands.skip(batchPin(id, nil).demand)
		}
	})
	return read
}

// feedBatch pins the files of a batch and queues some of its missing prompts. It asks for another round
// if it queued any.
func (r *batchRunner) feedBatch(ctx context.Context, id string) error {
	b := r.batches
	if r.pins[id] && len(b.store.Unqueued(id, 1)) == 0 {
		return nil
	}
	d, err := r.awaitDefinition(ctx, id)
	if err != nil && !errors.Is(err, errDefinitionLost) {
		return err
	}
	r.pinFiles(id, d)
	b.control.Lock()
	defer b.control.Unlock()
	if err != nil { // These prompts can never run, and a client may be waiting for them.
		return errors.Join(err, b.store.EndWithoutOutput(id, batch.Failed, b.store.Unqueued(id, batch.MaxPrompts)...))
	}
	header, _ := b.store.Header(id)
	indexes := b.store.Unqueued(id, feedSize)
	indexes = indexes[:min(len(indexes), r.feedAllowance(d, b.store.Queued(id)))]
	entries := make([]*entry, len(indexes))
	for i, index := range indexes {
		body, err := d.body(index, uuid.NewV4().String(), nil)
		if err != nil {
			return err
		}
		e := newEntry(body, r.numberOf(submission{}), time.Now())
		e.owner, e.batch, e.index, e.needsKey = header.Client, id, index, d.NeedsKey
		e.hasClient = true // No socket has the empty id. Without a client, previews would go to every socket.
		e.body.Store(nil)
		entries[i] = e
	}
	for len(entries) > 0 {
		b.store.SetQueued(id, true, indexes...) // A prompt may end before accept returns.
		if err = r.accept(ctx, entries...); err == nil {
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
func (r *batchRunner) feedAllowance(d *batchDefinition, queued int) int {
	size := int64(len(d.Prompt.Graph) + 2*len(d.Extra) + 1024)
	r.mu.Lock()
	defer r.mu.Unlock()
	free := min(r.cfg.MaxPending/2-r.queue.pending, int((r.cfg.MaxQueueBytes/2-r.queue.bytes)/size))
	return max(free, min(minQueued, r.cfg.MaxPending/2)-queued, 1-queued, 0)
}

// stopEndedPrompts removes the prompts that have an outcome, or no batch any more, from the queue. It
// interrupts those that run. batches.control is held.
func (r *batchRunner) stopEndedPrompts() error {
	hasEnded := func(e *entry) bool {
		return e.batch != "" && r.batches.store.Outcome(e.batch, e.index) != batch.Pending
	}
	if _, err := r.interruptWhere(hasEnded); err != nil {
		return err
	}
	if _, err := r.withdrawWhere(hasEnded); err != nil {
		return err
	}
	_, err := r.interruptWhere(hasEnded) // A prompt may have started in between.
	return err
}

// deleteBatch deletes a batch and stops its prompts. batches.control is held.
func (r *batchRunner) deleteBatch(id string) error {
	b := r.batches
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
	return r.stopEndedPrompts()
}

// purgeBatches deletes the oldest finished batches and frees the space of deleted ones, until ctx ends.
func (r *batchRunner) purgeBatches(ctx context.Context) {
	b := r.batches
	purge := func() (err error) {
		b.control.Lock()
		for _, id := range b.store.Expired() {
			err = errors.Join(err, r.deleteBatch(id))
		}
		b.control.Unlock()
		return errors.Join(err, b.store.Purge(ctx))
	}
	for backoff.Sleep(ctx, collectInterval) && r.retry(ctx, "delete old batches", purge) == nil {
	}
}

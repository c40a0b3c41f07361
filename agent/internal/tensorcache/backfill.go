// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package tensorcache

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/model/checkpoint"
)

// backfillDelay is the time from a miss to its backfill. It collects the misses of a load into few batches.
const backfillDelay = time.Second

// backfill lists the tensors that loads have missed in one local file.
type backfill struct {
	stamp   checkpoint.Stamp             // of the file that they have read
	tensors map[string]checkpoint.Tensor // by name
}

// checkFile returns an error unless the file is untouched. Stamp.Check would miss a write that restores the time.
func (b *backfill) checkFile() error {
	now, err := checkpoint.StampOf(b.stamp[0].Path)
	if err == nil && !now.Equal(b.stamp) {
		return &checkpoint.ChangedError{Path: b.stamp[0].Path, What: "it was written to"}
	}
	return err
}

// recordMiss has Backfill add a tensor of the local file with the given stamp.
func (c *Cache) recordMiss(f *cachedFile, stamp checkpoint.Stamp, t *checkpoint.Tensor) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if f.missed == nil {
		f.missed = &backfill{tensors: map[string]checkpoint.Tensor{}}
	}
	f.missed.stamp = stamp
	f.missed.tensors[t.Name] = *t
	select {
	case c.hasMisses <- struct{}{}:
	default:
	}
}

// takeMisses removes and returns the misses of the most recently opened file that has any, or nil.
func (c *Cache) takeMisses() (*cachedFile, *backfill) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, f := range slices.Backward(c.files) {
		if missed := f.missed; missed != nil {
			f.missed = nil
			return f, missed
		}
	}
	return nil, nil
}

// Backfill adds the tensors that the readers of WrapLocal have missed, until ctx ends. awaitTurn blocks until the next
// tensor may be read, and returns an error only when ctx has ended.
func (c *Cache) Backfill(ctx context.Context, awaitTurn func(context.Context) error) {
	for {
		select {
		case <-c.hasMisses:
		case <-ctx.Done():
			return
		}
		backoff.Sleep(ctx, backfillDelay)
		for awaitTurn(ctx) == nil {
			f, missed := c.takeMisses()
			if f == nil {
				break
			}
			c.addMisses(ctx, f, missed, awaitTurn)
		}
	}
}

// addMisses reads tensors in the file's order, as far as memory allows. It ignores errors: the next load then reads
// the file itself, and reports them.
func (c *Cache) addMisses(ctx context.Context, f *cachedFile, missed *backfill, awaitTurn func(context.Context) error) {
	file, err := checkpoint.Open(missed.stamp[0].Path)
	if err != nil {
		return
	}
	defer file.Close()
	if missed.checkFile() != nil {
		return
	}
	byPosition := func(a, b checkpoint.Tensor) int { return comparePosition(&a, b.Part, b.Offset) }
	for _, t := range slices.SortedFunc(maps.Values(missed.tensors), byPosition) {
		if awaitTurn(ctx) != nil || missed.checkFile() != nil {
			return
		}
		e, isNew := c.acquire(f, t.Name, t.Size, true)
		if e == nil {
			continue
		}
		if isNew {
			e.err = file.ReadPart(e.data, t.Part, t.Offset)
			if e.err == nil {
				e.err = missed.checkFile() // No load checks the file after this read.
			}
			close(e.filled)
		}
		<-e.filled
		c.finish(f, e)
	}
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package batchstore

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/distorch/distorch/coordinator/farm/batch"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
	"github.com/distorch/distorch/store/records"
)

// Limits of the finished batches that are kept.
const (
	maxFinished        = 500
	maxFinishedPrompts = 1_000_000
)

// change calls apply with the batch's write lock held.
func (s *Store) change(id string, apply func(b *state) error) error {
	s.mu.Lock()
	b := s.batches[id]
	s.mu.Unlock()
	if b == nil {
		return ErrNotFound
	}
	b.write.Lock()
	defer b.write.Unlock()
	if b.header.IsTombstone {
		return ErrNotFound
	}
	return apply(b)
}

// commit writes outcomes by index and then the header, and applies both in memory. It calls applied, if
// that is not nil, under the same hold of s.mu. b.write is held.
func (s *Store) commit(b *state, h Header, changed map[int]byte, applied func()) error {
	if !h.IsPaused {
		h.PauseReason = ""
	}
	chunks := map[string][]byte{}
	for index, outcome := range changed {
		name, first := chunkName(h.ID, index), index/chunkSize*chunkSize
		if chunks[name] == nil {
			chunks[name] = slices.Clone(b.outcomes[first:min(first+chunkSize, h.Total)])
		}
		chunks[name][index-first] = outcome
	}
	var changes []records.Change
	for _, name := range slices.Sorted(maps.Keys(chunks)) {
		changes = append(changes, records.Change{Key: name, Value: chunks[name]})
	}
	if h != b.header {
		changes = append(changes, headerChange(h))
	}
	if len(changes) > 0 {
		if err := s.write(changes...); err != nil {
			return err
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	b.header = h
	for index, outcome := range changed {
		b.set(index, outcome)
	}
	if applied != nil {
		applied()
	}
	return nil
}

// End records that prompts have left the queue with an outcome. The first outcome of a prompt is final
// until a retry, so End is idempotent. It ignores an unknown batch. After ErrOutputRefused, the prompts
// are still pending.
func (s *Store) End(ctx context.Context, id string, outcome batch.Outcome, output batch.Output, indexes ...int) error {
	for _, index := range indexes {
		if outcome == batch.Cancelled || s.Outcome(id, index) != batch.Pending {
			continue
		}
		if err := s.putOutput(ctx, outputKey(id, index, outcome), output); err != nil {
			return err
		}
	}
	return s.EndWithoutOutput(id, outcome, indexes...)
}

// EndWithoutOutput is End without a record of the results. It needs no blob store.
func (s *Store) EndWithoutOutput(id string, outcome batch.Outcome, indexes ...int) error {
	err := s.change(id, func(b *state) error {
		changed := map[int]byte{}
		s.mu.Lock()
		for _, index := range indexes {
			isFromBeforeRetry := b.queued[index]
			if index >= 0 && index < len(b.outcomes) && b.outcomes[index] == pending && !isFromBeforeRetry {
				changed[index] = byte(slices.Index(outcomes, outcome))
			}
		}
		s.mu.Unlock()
		h := b.header
		if len(changed) > 0 && len(changed) == b.counts[pending] {
			h.Ended = time.Now().UTC()
		}
		return s.commit(b, h, changed, func() {
			for _, index := range indexes {
				if b.queued[index] {
					b.firstUnfed = min(b.firstUnfed, index)
				}
				delete(b.queued, index)
			}
		})
	})
	if errors.Is(err, ErrNotFound) {
		return nil
	}
	return err
}

// Pause pauses a batch, unless it has ended. The reason is empty for a client's request, which leaves an
// earlier reason in place.
func (s *Store) Pause(id, reason string) error {
	return s.change(id, func(b *state) error {
		h := b.header
		if b.counts[pending] > 0 {
			h.IsPaused, h.PauseReason = true, cmp.Or(reason, h.PauseReason)
		}
		return s.commit(b, h, nil, nil)
	})
}

// Resume ends the pause of a batch.
func (s *Store) Resume(id string) error {
	return s.change(id, func(b *state) error {
		h := b.header
		h.IsPaused = false
		return s.commit(b, h, nil, nil)
	})
}

// Cancel gives all pending prompts the outcome cancelled, with one write.
func (s *Store) Cancel(id string) error {
	return s.change(id, func(b *state) error {
		if b.counts[pending] == 0 {
			return nil
		}
		h := b.header
		h.IsCancelled, h.IsPaused, h.Ended = true, false, time.Now().UTC()
		return s.commit(b, h, nil, b.applyCancellation)
	})
}

// Retry makes the failed and cancelled prompts pending again.
func (s *Store) Retry(id string) error {
	return s.change(id, func(b *state) error {
		changed := map[int]byte{}
		for index, outcome := range b.outcomes {
			if outcome == failed || outcome == cancelled {
				changed[index] = pending
			}
		}
		if len(changed) == 0 {
			return nil
		}
		h := b.header
		h.IsPaused = h.IsPaused && b.counts[pending] > 0
		h.IsCancelled, h.Ended = false, time.Time{}
		h.Retries++
		return s.commit(b, h, changed, func() {
			b.firstUnfed = 0
			for index := range changed {
				if _, isQueued := b.queued[index]; isQueued { // Its interruption has not been reported yet.
					b.queued[index] = true
				}
			}
		})
	})
}

// Delete removes a batch. Purge frees its space.
func (s *Store) Delete(id string) error {
	return s.change(id, func(b *state) error {
		h := Header{ID: id, Total: b.header.Total, IsTombstone: true}
		return s.commit(b, h, nil, func() {
			delete(s.batches, id)
			s.garbage = append(s.garbage, h)
		})
	})
}

// Expired returns the finished batches beyond the limits. The batches that ended last are kept.
func (s *Store) Expired() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	var finished []*Header
	for _, b := range s.batches {
		if b.counts[pending] == 0 {
			finished = append(finished, &b.header)
		}
	}
	slices.SortFunc(finished, func(a, b *Header) int { return b.Ended.Compare(a.Ended) })
	var ids []string
	prompts := 0
	for i, h := range finished {
		if prompts += h.Total; i >= maxFinished || prompts > maxFinishedPrompts {
			ids = append(ids, h.ID)
		}
	}
	return ids
}

// Purge removes the blobs and records of deleted batches. Only one goroutine may call it.
func (s *Store) Purge(ctx context.Context) (first error) {
	s.mu.Lock()
	garbage := slices.Clone(s.garbage)
	s.mu.Unlock()
	for _, h := range garbage {
		// After a Create that timed out, the stored header may not be a tombstone.
		if err := s.write(headerChange(h)); err != nil {
			return err
		}
		if err := s.deleteBlobs(ctx, h.ID); err != nil {
			if blobstore.IsOutage(ctx, err) {
				return err
			}
			first = cmp.Or(first, err) // the other batches are still purged
			continue
		}
		var changes []records.Change
		for index := 0; index < h.Total; index += chunkSize {
			changes = append(changes, records.Change{Key: chunkName(h.ID, index)})
		}
		if err := s.write(append(changes, records.Change{Key: recordPrefix + h.ID})...); err != nil {
			return err
		}
		s.mu.Lock()
		s.garbage = slices.DeleteFunc(s.garbage, func(other Header) bool { return other.ID == h.ID })
		s.mu.Unlock()
	}
	return first
}

func (s *Store) deleteBlobs(ctx context.Context, id string) error {
	var keys []string
	err := s.blobs.List(ctx, blobPrefix(id), func(blob blobstore.Info) error {
		keys = append(keys, blob.Key)
		return nil
	})
	if err != nil {
		return err
	}
	return blobstore.DeleteAll(ctx, s.blobs, keys)
}

// SetQueued records whether prompts are in the queue. This is kept in memory only, because the queue has
// its own records.
func (s *Store) SetQueued(id string, isQueued bool, indexes ...int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	b := s.batches[id]
	if b == nil {
		return
	}
	for _, index := range indexes {
		if isQueued {
			b.queued[index] = false
		} else {
			delete(b.queued, index)
			b.firstUnfed = min(b.firstUnfed, index)
		}
	}
}

// SetFromBeforeRetry records that a queued prompt was interrupted before its batch was retried. Its end
// then has no outcome, and the prompt is queued again.
func (s *Store) SetFromBeforeRetry(id string, index int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if b := s.batches[id]; b != nil {
		b.queued[index] = true
	}
}

// Unqueued returns the first pending prompts that are not in the queue, at most limit of them.
func (s *Store) Unqueued(id string, limit int) []int {
	s.mu.Lock()
	defer s.mu.Unlock()
	b := s.batches[id]
	if b == nil {
		return nil
	}
	var indexes []int
	for i := b.firstUnfed; i < len(b.outcomes) && len(indexes) < limit; i++ {
		if _, isQueued := b.queued[i]; !isQueued && b.outcomes[i] == pending {
			indexes = append(indexes, i)
		} else if indexes == nil {
			b.firstUnfed = i + 1
		}
	}
	return indexes
}

// Queued returns the number of a batch's prompts that are in the queue, waiting or running.
func (s *Store) Queued(id string) int {
	s.mu.Lock()
	defer s.mu.Unlock()
	if b := s.batches[id]; b != nil {
		return len(b.queued)
	}
	return 0
}

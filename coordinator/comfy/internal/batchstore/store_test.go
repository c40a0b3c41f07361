// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package batchstore

import (
	"slices"
	"testing"
	"time"

	"github.com/distorch/distorch/coordinator/farm/batch"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
	"github.com/distorch/distorch/store/records"
)

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func TestOutcomeIsFinalUntilARetry(t *testing.T) {
	blobs, err := blobstore.OpenFolder(t.TempDir())
	check(t, err)
	s := New(func(...records.Change) error { return nil }, blobs)
	id, err := s.Create(t.Context(), Header{Total: 2}, nil)
	check(t, err)
	s.SetQueued(id, true, 0, 1)
	check(t, s.End(t.Context(), id, batch.Done, batch.Output{PromptID: "first"}, 0))
	check(t, s.End(t.Context(), id, batch.Failed, batch.Output{PromptID: "second"}, 0))
	if r, err := s.Result(t.Context(), id, 0); r.Outcome != batch.Done || r.PromptID != "first" {
		t.Errorf("a prompt ended twice: %+v %v", r, err)
	}

	// The interruption of the cancelled prompt is reported only after the retry.
	check(t, s.Cancel(id))
	check(t, s.Retry(id))
	if unqueued := s.Unqueued(id, 9); unqueued != nil {
		t.Errorf("prompts %v would be in the queue twice", unqueued)
	}
	check(t, s.End(t.Context(), id, batch.Cancelled, batch.Output{}, 1))
	if unqueued := s.Unqueued(id, 9); !slices.Equal(unqueued, []int{1}) {
		t.Errorf("prompts to queue again: %v, want 1", unqueued)
	}
}

func TestOldestFinishedBatchesExpire(t *testing.T) {
	s := New(nil, nil)
	s.batches["unfinished"] = newState(Header{ID: "unfinished", Total: 1})
	for i := range maxFinishedPrompts/batch.MaxPrompts + 1 {
		h := Header{ID: string(rune('a' + i)), Total: batch.MaxPrompts, Ended: time.Unix(int64(i), 0), IsCancelled: true}
		s.batches[h.ID] = newState(h)
		s.batches[h.ID].applyCancellation()
	}
	if got := s.Expired(); !slices.Equal(got, []string{"a"}) {
		t.Errorf("expired: %v, want a", got)
	}
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"encoding/json/jsontext"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"pgregory.net/rapid"

	"github.com/distorch/distorch/coordinator/comfy/internal/promptcore"
	"github.com/distorch/distorch/coordinator/farm/schedule"
)

// TestQueueAgainstAList drives the queue with random operations beside a list that is
// searched from end to end.
func TestQueueAgainstAList(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		q := newQueue(Config{})
		var pending, running []*entry
		next := func() *entry {
			for {
				d := q.order.Decide(time.Now(), []schedule.Worker{{Name: "w"}})
				if len(d.Starts) > 0 {
					return entryOf(d.Starts[0].Prompt)
				}
				if len(d.Unresolved) == 0 {
					return nil
				}
				q.order.SetCandidates(d.Unresolved[0].Demand, []schedule.Candidate{{Worker: "w"}})
			}
		}
		send := func(e *entry, events ...promptcore.Event) {
			for _, ev := range events {
				for _, action := range e.life.Step(promptcore.Rules{}, ev) {
					q.apply(e, action)
				}
			}
		}
		n := 0
		t.Repeat(map[string]func(*rapid.T){
			"add": func(t *rapid.T) {
				e := &entry{id: fmt.Sprint(rapid.IntRange(0, 8).Draw(t, "id")), seq: uint64(n), order: float64(rapid.IntRange(-3, 3).Draw(t, "number"))}
				e.demand = rapid.SampledFrom([]string{"a", "b", "c"}).Draw(t, "key")
				n++
				send(e, promptcore.Accepted)
				pending = append(pending, e)
			},
			"start": func(t *rapid.T) {
				e := next()
				if e == nil && len(pending) == 0 {
					return
				}
				if e != slices.MinFunc(pending, before) {
					t.Fatal("not the first")
				}
				e.lease = endedLease{}
				send(e, promptcore.Reserved)
				pending = slices.DeleteFunc(pending, func(o *entry) bool { return o == e })
				running = append(running, e)
			},
			"finish": func(*rapid.T) {
				if len(running) > 0 {
					send(running[0], promptcore.RunEnded, promptcore.OutcomeStored, promptcore.Committed)
					running = running[1:]
				}
			},
			"again": func(*rapid.T) {
				if len(running) > 0 {
					e := running[0]
					send(e, promptcore.NotStarted, promptcore.Requeued)
					running = running[1:]
					pending = append(pending, e)
				}
			},
			"remove": func(t *rapid.T) {
				if len(pending) > 0 {
					e := rapid.SampledFrom(pending).Draw(t, "entry")
					send(e, promptcore.Withdraw, promptcore.Withdrawn)
					pending = slices.DeleteFunc(pending, func(o *entry) bool { return o == e })
				}
			},
			"": func(t *rapid.T) {
				want := slices.SortedFunc(slices.Values(pending), before)
				if d := cmp.Diff(ids(want), ids(slices.SortedFunc(slices.Values(q.unsorted()), before))); d != "" {
					t.Fatal(d)
				}
				if q.remaining() != len(pending)+len(running) || len(q.running) != len(running) {
					t.Fatalf("%d prompts, want %d", q.remaining(), len(pending)+len(running))
				}
				if q.remaining() == 0 && (len(q.demands)+len(q.pendingByClient) > 0 || len(q.byID) > 0) {
					t.Fatal("something is left of an empty queue")
				}
			},
		})
	})
}

func ids(entries []*entry) (out []uint64) {
	for _, e := range entries {
		out = append(out, e.seq)
	}
	return out
}

// TestHistoryPages: Python's counting of max_items and offset.
func TestHistoryPages(t *testing.T) {
	h := newHistory(4, 1<<20)
	for i := range 6 { // the first two are dropped
		h.add(&record{id: fmt.Sprint(i)})
	}
	for _, tc := range []struct {
		most, offset int
		want         string
	}{
		{-1, -1, "2345"}, {2, -1, "45"}, {9, -1, "2345"}, {2, 0, "23"}, {2, 3, "5"}, {-1, 2, "45"}, {1, 1, "3"}, {0, -1, ""}, {0, 0, "2"}, {3, 9, ""},
	} {
		got := ""
		for _, r := range h.page(tc.most, tc.offset) {
			got += r.id
		}
		if got != tc.want {
			t.Errorf("max_items %d, offset %d: %s, want %s", tc.most, tc.offset, got, tc.want)
		}
	}
}

// TestHistoryIsBounded by bytes too, and keeps the newest whatever its size.
func TestHistoryIsBounded(t *testing.T) {
	h := newHistory(100, 1000)
	for i := range 10 {
		h.add(&record{id: fmt.Sprint(i), outputs: make(jsontext.Value, 299)})
	}
	if h.order.Len() != 3 || h.bytes != 900 || h.at("9") == nil || h.at("6") != nil {
		t.Errorf("%d records of %d bytes", h.order.Len(), h.bytes)
	}
	h.add(&record{id: "big", outputs: make(jsontext.Value, 5000)})
	if h.order.Len() != 1 || h.at("big") == nil {
		t.Errorf("%d records of %d bytes", h.order.Len(), h.bytes)
	}
	h.remove("big")
	if h.order.Len() != 0 || h.bytes != 0 {
		t.Errorf("%d records of %d bytes", h.order.Len(), h.bytes)
	}
}

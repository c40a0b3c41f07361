// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package runcore

import (
	"strconv"
	"testing"
)

// askCached queues a forward of a cache, and returns the pipeline on which it starts, or -1.
func (r *batchRig) askCached(run, cache string) int {
	r.calls++
	f := Forward{Run: run, Step: uint32(r.calls)}
	r.step(Ask{Call: r.calls, Ticks: 1 << 20, Forward: f, Cache: cache})
	return r.pipelineOf(r.calls)
}

func (r *batchRig) pipelineOf(call uint64) int {
	for _, f := range r.core.forwards {
		if f.calls[0].id == call && f.plan != nil {
			return f.plan.Pipeline
		}
	}
	return -1
}

func TestForwardsFollowTheirCache(t *testing.T) {
	r := newBatchRig(4, 4, 4)
	for i, want := range []int{0, 0, -1} { // the third waits for a slot, although the replica is idle
		if got := r.askCached("r", "a"); got != want {
			t.Errorf("forward %d started on pipeline %d, want %d", i, got, want)
		}
	}
	for call := range r.calls {
		r.step(Cancel{call + 1})
	}
	if first, second := r.askCached("other", "b"), r.askCached("other", "b"); first != 1 || second != 1 {
		t.Fatal("a second video does not get the pipeline without caches")
	}
	for range 100 {
		r.step(Tick{})
	}
	if r.backups > 0 {
		t.Error("a forward was repeated on a pipeline without its cache")
	}
	for _, want := range []int{-1, 0} { // it waits while its pipeline attaches again, and moves when that fails
		r.core.Step(Down{Link: r.core.plans[1].links[0].Link, Cause: Refused})
		if got := r.pipelineOf(r.calls); got != want {
			t.Errorf("the forward is on pipeline %d, want %d", got, want)
		}
	}
}

func TestTrackedCachesAreBounded(t *testing.T) {
	r := newBatchRig(4, 4, 4)
	for i := range 2 * maxTrackedCaches {
		r.askCached("r", strconv.Itoa(i))
		r.step(Cancel{r.calls})
	}
	if n := len(r.core.plans[0].caches); n != maxTrackedCaches {
		t.Errorf("%d caches are tracked, want %d", n, maxTrackedCaches)
	}
}

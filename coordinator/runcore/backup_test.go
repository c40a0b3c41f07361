// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package runcore

import (
	"slices"
	"testing"
)

// batchRig runs batches on a first pipeline and a replica whose forecasts are equal. Each computes one
// forward at a time, and all other events take no time.
type batchRig struct {
	core    Core
	ticks   [2]int     // of one forward, by pipeline
	queues  [2][]Write // the first one is being computed
	elapsed [2]int
	calls   uint64
	open    int
}

func newBatchRig(first, replica int) *batchRig {
	r := &batchRig{ticks: [2]int{first, replica}}
	for i, node := range []string{"a", "b"} {
		r.step(Plan{Epoch: 1, Pipeline: i, Stages: [][]Member{{{Node: node}}}, Slots: 2, Class: "x", Takes: 1, Every: 1, OnDemand: i > 0})
	}
	r.step(Hold{"r"})
	return r
}

func (r *batchRig) step(e Event) {
	var replies []Event
	for _, a := range r.core.Step(e) {
		switch a := a.(type) {
		case Attach:
			replies = append(replies, Attached(a))
		case Ping:
			replies = append(replies, Pong{a.Link, a.Number})
		case Write:
			r.queues[a.Link.Pipeline] = append(r.queues[a.Link.Pipeline], a)
		case Drop:
			p := a.Link.Pipeline
			at := slices.IndexFunc(r.queues[p], func(w Write) bool { return w.Attempt == a.Attempt })
			if r.queues[p] = slices.Delete(r.queues[p], at, at+1); at == 0 {
				r.elapsed[p] = 0
			}
		case Answer:
			r.open--
			replies = append(replies, Measured{1, a.Attempt.Pipeline, float64(r.ticks[a.Attempt.Pipeline])})
		}
	}
	for _, e := range replies {
		r.step(e)
	}
}

// runBatch returns the ticks that one step of a batch takes.
func (r *batchRig) runBatch(rows int) (ticks int) {
	for range rows {
		r.calls++
		r.open++
		r.step(Ask{Call: r.calls, Ticks: 1 << 20, Forward: Forward{Run: "r", Step: uint32(r.calls)}})
	}
	for ; r.open > 0; ticks++ {
		for p := range r.queues {
			r.elapsed[p] += min(len(r.queues[p]), 1)
		}
		r.step(Tick{})
		for p := range r.queues {
			if r.elapsed[p] == r.ticks[p] {
				w := r.queues[p][0]
				r.queues[p], r.elapsed[p] = r.queues[p][1:], 0
				r.step(Arrived{w.Link.Node, w.Attempt})
				r.step(Done{Link: w.Link, Attempt: w.Attempt})
			}
		}
	}
	return ticks
}

func TestSlowReplicaDoesNotDelayABatch(t *testing.T) {
	t.Parallel()
	const forward, steps = 20, 20
	for _, rows := range []int{2, 3, 4, 8} {
		for _, slow := range []int{20, 22, 30, 40, 50, 80, 200, 10000} {
			r, alone, total := newBatchRig(forward, slow), rows*forward, 0
			for step := range steps {
				took := r.runBatch(rows)
				if total += took; took > alone+forward/2 {
					t.Errorf("step %d of %d rows takes %d ticks with a replica of %d ticks, and %d without", step, rows, took, slow, alone)
				}
			}
			if total > steps*alone+forward || slow <= 22 && total > steps*slow*((rows+1)/2) {
				t.Errorf("%d rows take %d ticks with a replica of %d ticks, and %d without", rows, total, slow, steps*alone)
			}
		}
	}
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package runcore

import (
	"slices"
	"testing"
)

// batchRig runs batches on a first pipeline and a replica. Each computes one
// forward at a time, and all other events take no time.
type batchRig struct {
	core    Core
	ticks   [2]int     // of one forward, by pipeline
	queues  [2][]Write // the first one is being computed
	elapsed [2]int
	calls   uint64
	open    []uint64 // calls
	backups int
}

// newBatchRig takes the ticks of a forward on each pipeline, and their forecast for the replica.
func newBatchRig(first, replica, forecast int) *batchRig {
	r := &batchRig{ticks: [2]int{first, replica}}
	for i, node := range []string{"a", "b"} {
		takes := []int{first, forecast}[i]
		r.step(Plan{Epoch: 1, Pipeline: i, Stages: [][]Member{{{Node: node}}}, Slots: 2, Class: "x", Takes: takes, Every: takes, OnDemand: i > 0})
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
			if a.IsBackup {
				r.backups++
			}
			r.queues[a.Link.Pipeline] = append(r.queues[a.Link.Pipeline], a)
		case Drop:
			p := a.Link.Pipeline
			at := slices.IndexFunc(r.queues[p], func(w Write) bool { return w.Attempt == a.Attempt })
			if r.queues[p] = slices.Delete(r.queues[p], at, at+1); at == 0 {
				r.elapsed[p] = 0
			}
		case Answer:
			r.open = slices.DeleteFunc(r.open, func(call uint64) bool { return call == a.Call })
			replies = append(replies, Measured{1, a.Attempt.Pipeline, float64(r.ticks[a.Attempt.Pipeline])})
		}
	}
	for _, e := range replies {
		r.step(e)
	}
}

// runBatch returns the ticks that one step of a batch takes.
func (r *batchRig) runBatch(rows int) int { return r.runOrdered(rows, rows) }

// runOrdered returns the ticks for forwards that are collected in order, as tiles and context windows are.
// At most ahead of them are sent and not yet collected.
func (r *batchRig) runOrdered(count, ahead int) (ticks int) {
	for ; count > 0 || len(r.open) > 0; ticks++ {
		for ; count > 0 && (len(r.open) == 0 || int(r.calls+1-r.open[0]) < ahead); count-- {
			r.calls++
			r.open = append(r.open, r.calls)
			r.step(Ask{Call: r.calls, Ticks: 1 << 20, Forward: Forward{Run: "r", Step: uint32(r.calls)}})
		}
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

func TestSlowReplicaDoesNotDelayARun(t *testing.T) {
	t.Parallel()
	const forward, steps = 20, 12
	for _, work := range []struct{ count, ahead int }{{2, 2}, {3, 3}, {4, 4}, {8, 8}, {6, 2}, {6, 4}, {16, 6}} {
		for _, slow := range []int{20, 22, 30, 40, 50, 80, 200, 10000} {
			for _, forecast := range []int{4, 20, 35} {
				for _, stepsAsForecast := range []int{0, 5} { // of an earlier run
					r, total, allowed := newBatchRig(forward, forecast, forecast), 0, 0
					for range stepsAsForecast {
						r.runBatch(8)
						allowed = minBackupDelay // a replica that was fast may get all forwards
					}
					r.step(End{"r"})
					r.ticks[1] = slow
					for step := range steps {
						total += r.runOrdered(work.count, work.ahead)
						if allowed += work.count * forward; total > allowed {
							t.Errorf("%+v, a replica of %d ticks after %d steps with %d: step %d ends at tick %d, want at most %d", work, slow, stepsAsForecast, forecast, step, total, allowed)
							break
						}
					}
				}
			}
		}
	}
}

func TestWorkFollowsMeasuredSpeeds(t *testing.T) {
	t.Parallel()
	r := newBatchRig(20, 20, 30)
	for _, c := range []struct{ replica, want int }{{20, 120}, {40, 160}, {10, 80}} {
		r.ticks[1] = c.replica
		r.runBatch(36)
		if took, cost := r.runBatch(12), r.core.Cost(1, 1); took != c.want || cost != float64(c.replica) {
			t.Errorf("with a replica of %d ticks, 12 rows take %d ticks, want %d; its cost is %g", c.replica, took, c.want, cost)
		}
	}
}

func TestSlowFirstForwardsDoNotIdleAReplica(t *testing.T) {
	t.Parallel()
	const forward = 20
	r := newBatchRig(forward, 10*forward, forward)
	for range 3 {
		r.runBatch(2)
	}
	r.ticks[1] = forward
	if took := r.runBatch(2); took != forward {
		t.Errorf("after the replica has warmed up, two forwards take %d ticks, want %d", took, forward)
	}
}

func TestPunctualReplicaGetsABackupOnlyInTheFirstStep(t *testing.T) {
	t.Parallel()
	r := newBatchRig(20, 22, 20)
	for step := range 20 {
		if took := r.runBatch(2); took != 22 || r.backups != 1 {
			t.Fatalf("step %d takes %d ticks, after %d backups", step, took, r.backups)
		}
	}
}

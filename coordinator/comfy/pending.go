// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"slices"
	"time"

	"github.com/distorch/distorch/internal/farm/schedule"
)

const (
	// maxIdleDemands is the size up to which the cache of candidates keeps demands without a waiting prompt.
	maxIdleDemands = 1024
	// maxArrivals limits pendingSet.arrivals.
	maxArrivals = 100
)

// scheduling is the scheduler's part of an entry. driver.mu guards it.
type scheduling struct {
	plan   schedule.Prompt // set when the entry first waits, and not modified afterwards
	active *activeRun      // nil unless it runs
	// workerTime is the duration of its finished attempts in this process.
	workerTime time.Duration
}

func entryOf(p *schedule.Prompt) *entry {
	e, _ := p.Entry.(*entry)
	return e
}

// demandState caches which workers can run the prompts of one demand.
type demandState struct {
	pending   int
	suggested schedule.Work // of the last call of suggestTimes
	// isResolved is false if the following fields are not set or out of date.
	isResolved bool
	candidates []Candidate
	problem    string // why no worker can run the prompts, or ""
	// refused are the candidates that refused a reservation since the workers last changed.
	refused []string
	// isLogged is true once the log has said that no worker can run the prompts.
	isLogged bool
}

// pendingSet holds the waiting prompts in the scheduler's order, and the learned times. driver.mu guards it.
type pendingSet struct {
	order *schedule.Queue
	times *schedule.Times

	pending         int
	pendingByClient map[string]int
	demands         map[string]*demandState
	held            map[string]bool // paused batches
	// unreadable are the waiting entries that order lacks, with the error of reading each.
	unreadable map[*entry]error
	// arrivals are new prompts outside batches, for which no forecast has been announced.
	arrivals []*entry
	// hasNewTimes is true if times has changed since it was saved.
	hasNewTimes bool
}

func newPendingSet(cfg Config, times *schedule.Times) pendingSet {
	return pendingSet{
		order: schedule.NewQueue(schedule.Config{IsFair: cfg.Order == OrderFair, Weights: cfg.Weights}, times), times: times,
		pendingByClient: map[string]int{}, demands: map[string]*demandState{}, held: map[string]bool{}, unreadable: map[*entry]error{},
	}
}

// push makes an entry wait.
func (q *pendingSet) push(e *entry) {
	if e.plan.Entry == nil {
		e.plan = schedule.Prompt{Client: e.owner, Demand: e.demand, Batch: e.batch, Number: e.order, Sequence: e.seq, Work: e.work, Entry: e}
		if e.batch == "" && len(q.arrivals) < maxArrivals {
			q.arrivals = append(q.arrivals, e)
		}
	}
	q.order.Add(&e.plan)
	q.pending++
	q.pendingByClient[e.owner]++
	d := q.demands[e.demand]
	if d == nil {
		d = &demandState{}
		q.demands[e.demand] = d
	}
	if d.pending++; d.pending == 1 && d.isResolved {
		q.applyCandidates(e.demand)
	}
	if e.work != d.suggested {
		q.suggestTimes(e)
	}
}

// suggestTimes gives the learned times their first estimates for a waiting prompt.
func (q *pendingSet) suggestTimes(e *entry) {
	d := q.demands[e.demand]
	d.suggested = e.work
	for _, c := range d.candidates {
		q.times.SuggestStep(c.Worker, e.work, time.Duration(c.StepSeconds*float64(time.Second)))
		q.times.SuggestSize(e.work, c.ModelBytes)
	}
}

// unqueue removes a waiting entry.
func (q *pendingSet) unqueue(e *entry) {
	q.order.Remove(&e.plan)
	delete(q.unreadable, e)
	q.pending--
	if q.pendingByClient[e.owner]--; q.pendingByClient[e.owner] == 0 {
		delete(q.pendingByClient, e.owner)
	}
	d := q.demands[e.demand]
	if d.pending--; d.pending == 0 && (len(q.demands) > maxIdleDemands || len(d.candidates) == 0) {
		delete(q.demands, e.demand)
	}
}

// hold pauses or resumes the waiting prompts of a batch, including those that are queued later.
func (q *pendingSet) hold(batch string, isHeld bool) {
	q.order.SetHeld(batch, isHeld)
	if isHeld {
		q.held[batch] = true
	} else {
		delete(q.held, batch)
	}
}

// applyCandidates gives the scheduler a demand's candidates, without those that have refused.
func (q *pendingSet) applyCandidates(demand string) {
	d := q.demands[demand]
	usable := make([]schedule.Candidate, 0, len(d.candidates))
	for _, c := range d.candidates {
		if !slices.Contains(d.refused, c.Worker) {
			usable = append(usable, schedule.Candidate{Worker: c.Worker, Shared: c.Shared})
		}
	}
	q.order.SetCandidates(demand, usable)
}

// invalidateCandidates marks the cached candidates of all demands as out of date.
func (q *pendingSet) invalidateCandidates() {
	for _, d := range q.demands {
		d.isResolved, d.problem = false, ""
	}
	q.order.InvalidateCandidates()
}

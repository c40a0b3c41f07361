// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"fmt"
	"slices"
	"time"

	"github.com/distorch/distorch/coordinator/farm/schedule"
)

const (
	// maxIdleDemands is the size up to which the cache of candidates keeps demands without a waiting prompt.
	maxIdleDemands = 1024
	// maxArrivals limits pendingSet.arrivals.
	maxArrivals = 100
	// maxPassedOn limits the waiting prompts that have a demand of their own. A worker that fails every prompt then
	// waits for the other workers, instead of trying the whole queue.
	maxPassedOn = 4
)

// scheduling is the scheduler's part of an entry. driver.mu guards it.
type scheduling struct {
	// plan is nil until the entry first waits. It is replaced instead of modified, because forecasts read it without the lock.
	plan   *schedule.Prompt
	active *activeRun // nil unless it runs
	// workerTime is the duration of its finished attempts in this process.
	workerTime time.Duration
}

func entryOf(p *schedule.Prompt) *entry {
	e, _ := p.Entry.(*entry)
	return e
}

// hasOwnDemand reports whether separateDemand has separated a waiting entry from the prompts that are like it.
func (e *entry) hasOwnDemand() bool { return e.plan.Demand != e.demand }

// demandState caches which workers can run the prompts of one demand.
type demandState struct {
	pending   int
	suggested schedule.Work // of the last call of suggestTimes
	// isResolved is false if the following fields are not set or out of date.
	isResolved bool
	candidates []Candidate
	problem    string   // why no worker can run the prompts, or ""
	packs      []string // see Scheduler.StatefulPacks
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
	passedOn        int // waiting entries with hasOwnDemand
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
	if e.plan == nil {
		e.plan = &schedule.Prompt{Client: e.owner, Demand: e.demand, Batch: e.batch, Number: e.order, Sequence: e.seq, Work: e.work, Entry: e}
		if e.batch == "" && len(q.arrivals) < maxArrivals {
			q.arrivals = append(q.arrivals, e)
		}
	}
	q.order.Add(e.plan)
	q.pending++
	if e.hasOwnDemand() {
		q.passedOn++
	}
	q.pendingByClient[e.owner]++
	d := q.demands[e.plan.Demand]
	if d == nil {
		d = &demandState{}
		q.demands[e.plan.Demand] = d
	}
	if d.pending++; d.pending == 1 && d.isResolved {
		q.applyCandidates(e.plan.Demand)
	}
	if e.work != d.suggested {
		q.suggestTimes(e)
	}
}

// suggestTimes gives the learned times their first estimates for a waiting prompt.
func (q *pendingSet) suggestTimes(e *entry) {
	d := q.demands[e.plan.Demand]
	d.suggested = e.work
	for _, c := range d.candidates {
		q.times.SuggestStep(c.Worker, e.work, time.Duration(c.StepSeconds*float64(time.Second)))
		q.times.SuggestSize(e.work, c.ModelBytes)
	}
}

// unqueue removes a waiting entry.
func (q *pendingSet) unqueue(e *entry) {
	q.order.Remove(e.plan)
	delete(q.unreadable, e)
	q.pending--
	if e.hasOwnDemand() {
		q.passedOn--
	}
	if q.pendingByClient[e.owner]--; q.pendingByClient[e.owner] == 0 {
		delete(q.pendingByClient, e.owner)
	}
	d := q.demands[e.plan.Demand]
	if d.pending--; d.pending == 0 && (len(q.demands) > maxIdleDemands || len(d.candidates) == 0 || e.hasOwnDemand()) {
		delete(q.demands, e.plan.Demand)
	}
}

// separateDemand gives a waiting entry a demand of its own, so that a worker's refusal of it does not apply to similar
// prompts. The entry keeps its position. It returns false if the entry already has one, or at maxPassedOn.
func (q *pendingSet) separateDemand(e *entry) bool {
	if e.hasOwnDemand() || q.passedOn >= maxPassedOn {
		return false
	}
	q.unqueue(e)
	plan := *e.plan
	plan.Demand = fmt.Sprintf("%s/%d", e.demand, e.seq)
	e.plan = &plan
	q.push(e)
	return true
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

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/distorch/distorch/coordinator/comfy/internal/promptcore"
	"github.com/distorch/distorch/coordinator/farm/schedule"
)

// Orders of the queue, for Config.Order.
const (
	OrderNumber = "number" // ComfyUI's order
	OrderFair   = "fair"   // clients take turns
)

const (
	// problemLifetime is how long it is remembered that no worker can run a demand. An upload can
	// end that without any change of the workers.
	problemLifetime   = 10 * time.Second
	saveTimesInterval = 10 * time.Second
)

// dispatcher chooses the workers of waiting prompts, and tells the driver.
type dispatcher struct {
	*driver
	backend   Scheduler
	checkLate func(context.Context, *entry) (*Prompt, error) // see Server.checkLate

	// driver.mu guards the following fields.
	revision uint64            // of the backend, when the candidates were last invalidated
	unloads  map[string]uint64 // the last WorkerStatus.Unloads, by worker
	refused  []string          // demands with demandState.refused
	outage   error             // why the whole blob store cannot be read, or nil
	// isOrderHeld means that checkStateOrder has caused one of the refusals. Any change of the queue may end that.
	isOrderHeld bool
}

func newDispatcher(owner *driver) *dispatcher {
	return &dispatcher{driver: owner, backend: owner.cfg.Backend}
}

// dispatch starts waiting prompts until ctx ends. It decides again when
// the queue or a worker changes, and when a busy worker may have become overdue.
func (d *dispatcher) dispatch(ctx context.Context) {
	d.runs.Go(func() { d.maintainSchedule(ctx) })
	d.runs.Go(func() { d.recoverReads(ctx) })
	changed := d.cfg.Backend.Changed()
	for ctx.Err() == nil {
		select {
		case <-changed:
			changed = d.cfg.Backend.Changed()
			d.forgetRefusals()
		default:
		}
		isUnfinished, recheckAfter := d.startDue(ctx)
		if isUnfinished {
			continue
		}
		var recheck <-chan time.Time
		if recheckAfter > 0 {
			recheck = time.After(recheckAfter)
		}
		select {
		case <-ctx.Done():
		case <-d.wake:
		case <-recheck:
		case <-changed:
		}
		d.forgetOrderHolds()
	}
}

// startDue makes one decision and carries it out. It reports whether the next decision is due at
// once, or else after what time it is due. A time of 0 means only after a change.
func (d *dispatcher) startDue(ctx context.Context) (isUnfinished bool, recheckAfter time.Duration) {
	d.mu.Lock()
	statuses := d.followWorkers()
	var decision schedule.Decision
	if !d.paused && d.outage == nil && d.cfg.Backend.CheckSpace() == nil {
		decision = d.queue.order.Decide(time.Now(), d.scheduleWorkers(statuses))
	}
	d.mu.Unlock()
	for _, start := range decision.Starts {
		i := slices.IndexFunc(statuses, func(w WorkerStatus) bool { return w.Name == start.Worker })
		d.startOn(ctx, start, statuses[i].Foreign > 0)
	}
	for _, p := range decision.Unresolved {
		d.resolveDemand(ctx, entryOf(p))
	}
	return len(decision.Starts)+len(decision.Unresolved) > 0, decision.RecheckAfter
}

// followWorkers returns the workers' states, and applies their changes to the cached candidates and
// the loaded models. d.mu is held.
func (d *dispatcher) followWorkers() []WorkerStatus {
	statuses, revision := d.backend.Workers()
	if revision != d.revision {
		d.revision = revision
		d.queue.invalidateCandidates()
	}
	unloads := make(map[string]uint64, len(statuses))
	for _, w := range statuses {
		if unloads[w.Name] = w.Unloads; w.Unloads != d.unloads[w.Name] {
			d.queue.times.Unload(w.Name)
		}
	}
	for _, e := range d.queue.running {
		// A foreign prompt or a lost connection distorts the measurement.
		if a := e.active; a != nil && unloads[a.worker] != d.unloads[a.worker] {
			a.isComplete = false
		}
	}
	d.unloads = unloads
	return statuses
}

// knownWorkers returns the workers' states.
func (d *dispatcher) knownWorkers() []WorkerStatus {
	statuses, _ := d.backend.Workers()
	return statuses
}

// runningByWorker returns the prompt that each worker runs. A cut prompt counts for its first worker
// until that worker is released or runs another prompt. d.mu is held.
func (d *dispatcher) runningByWorker(statuses []WorkerStatus) map[string]*entry {
	running := make(map[string]*entry, len(d.queue.running))
	for _, e := range d.queue.running { // the latest is last
		if e.active != nil {
			running[e.active.worker] = e
		}
	}
	for _, w := range statuses {
		if e := running[w.Name]; e != nil && !w.Leased && e.lease != nil && e.lease.IsCut() {
			delete(running, w.Name)
		}
	}
	return running
}

// scheduleWorkers returns the workers that run a prompt or may take one. d.mu is held.
func (d *dispatcher) scheduleWorkers(statuses []WorkerStatus) []schedule.Worker {
	running := d.runningByWorker(statuses)
	workers := make([]schedule.Worker, 0, len(statuses))
	for _, w := range statuses {
		var run *schedule.Run
		if e := running[w.Name]; e != nil {
			run = e.active.timing
		}
		if w.Live && (run != nil || !w.Closing) {
			workers = append(workers, schedule.Worker{Name: w.Name, Run: run, IsBusy: w.Leased && run == nil, Foreign: w.Foreign})
		}
	}
	return workers
}

// resolveDemand finds the workers that can run e, and with it all prompts of its demand.
func (d *dispatcher) resolveDemand(ctx context.Context, e *entry) {
	p, err := d.readPrompt(ctx, e)
	if err != nil {
		return
	}
	if p.IsUnchecked {
		p, err = d.checkLate(ctx, e)
	}
	var candidates []Candidate
	var packs []string
	if err == nil {
		candidates, err = d.backend.Candidates(p)
		packs = d.backend.StatefulPacks(p)
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if e.isPending() {
		d.queue.demands[e.plan.Demand].packs = packs
		d.setCandidates(e, candidates, err)
	}
}

// setCandidates caches the candidates of a waiting prompt's demand, or why it has none. d.mu is held.
func (d *dispatcher) setCandidates(e *entry, candidates []Candidate, err error) {
	state := d.queue.demands[e.plan.Demand]
	state.isResolved, state.candidates, state.problem = true, candidates, ""
	if err != nil {
		state.problem = err.Error()
		if !state.isLogged {
			state.isLogged = true
			d.notify("prompt %s waits: %v", e.id, err)
		}
	}
	d.queue.applyCandidates(e.plan.Demand)
	d.queue.suggestTimes(e)
}

// startOn reserves the chosen worker and begins the prompt there. If that fails, the next decision differs.
func (d *dispatcher) startOn(ctx context.Context, start schedule.Start, isBehindForeign bool) {
	e := entryOf(start.Prompt)
	p, err := d.readPrompt(ctx, e)
	if err != nil {
		return
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if e.life.State() != promptcore.Waiting || d.paused || d.queue.held[e.batch] {
		return
	}
	if err := d.checkStateOrder(e, start.Worker); err != nil {
		d.isOrderHeld = true
		d.noteRefusal(e, start.Worker, err)
		return
	}
	lease, err := d.backend.ReserveOn(p, start.Worker)
	if err != nil {
		d.noteRefusal(e, start.Worker, err)
		return
	}
	d.queue.order.Start(e.plan)
	e.lease = lease
	d.queue.startTiming(e, start.Shared, !isBehindForeign && !lease.IsCut())
	d.step(promptcore.Reserved, e)
}

// noteRefusal keeps a demand from a worker until the workers change. d.mu is held.
func (d *dispatcher) noteRefusal(e *entry, worker string, err error) {
	if errors.Is(err, ErrPassedOn) && d.queue.separateDemand(e) {
		return
	}
	state := d.queue.demands[e.plan.Demand]
	if len(state.refused) == 0 {
		d.refused = append(d.refused, e.plan.Demand)
	}
	state.refused = append(state.refused, worker)
	if !errors.Is(err, ErrBusy) {
		d.setCandidates(e, state.candidates, err)
	}
	d.queue.applyCandidates(e.plan.Demand)
}

func (d *dispatcher) forgetRefusals() {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, demand := range d.refused {
		if state := d.queue.demands[demand]; state != nil {
			if state.refused = nil; len(state.candidates) > 0 {
				state.problem = ""
			}
			if state.isResolved {
				d.queue.applyCandidates(demand)
			}
		}
	}
	d.refused, d.isOrderHeld = nil, false
}

// maintainSchedule does the scheduler's periodic work until ctx ends.
func (d *dispatcher) maintainSchedule(ctx context.Context) {
	save, expire := time.NewTicker(saveTimesInterval), time.NewTicker(problemLifetime)
	defer save.Stop()
	defer expire.Stop()
	for {
		select {
		case <-ctx.Done():
			d.saveTimes(ctx)
			return
		case <-save.C:
			d.saveTimes(ctx)
		case <-expire.C:
			d.expireProblems()
		}
	}
}

// expireProblems makes the dispatcher look for candidates again if a demand has none.
func (d *dispatcher) expireProblems() {
	d.mu.Lock()
	defer d.mu.Unlock()
	for demand, state := range d.queue.demands {
		if state.problem != "" {
			d.queue.order.ExpireCandidates(demand)
			d.wakeUp()
		}
	}
}

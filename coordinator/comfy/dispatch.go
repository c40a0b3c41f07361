// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/distorch/distorch/internal/farm/schedule"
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

// dispatcher is the state of choosing workers, besides pendingSet.
type dispatcher struct {
	backend Scheduler
	// isChoosing is false if the Backend is no Scheduler, and so chooses workers itself.
	isChoosing bool
	forecaster forecaster

	// Server.mu guards the following fields.
	revision    uint64            // of the backend, when the candidates were last invalidated
	unloads     map[string]uint64 // the last WorkerStatus.Unloads, by worker
	refused     []string          // demands with demandState.refused
	hasNewTimes bool
}

func newDispatcher(b Backend) *dispatcher {
	d := &dispatcher{}
	if d.backend, d.isChoosing = b.(Scheduler); !d.isChoosing {
		d.backend = anyWorker{b}
	}
	return d
}

// anyWorker adapts a Backend that is no Scheduler. It has one worker that is always free, and
// ReserveOn takes whichever worker the Backend chooses.
type anyWorker struct{ Backend }

func (anyWorker) Workers() ([]WorkerStatus, uint64) { return []WorkerStatus{{Live: true}}, 0 }

func (anyWorker) Candidates(*Prompt) ([]Candidate, error) { return []Candidate{{}}, nil }

func (b anyWorker) ReserveOn(p *Prompt, _ string) (Lease, error) { return b.Reserve(p) }

// tellQueue sends the queue's length to all clients. s.mu is held, which keeps the lengths in order.
func (s *Server) tellQueue() { s.hub.broadcast(statusFrame(s.queue.remaining(), "")) }

func (s *Server) wakeUp() {
	select {
	case s.wake <- struct{}{}:
	default:
	}
}

// dispatch starts waiting prompts until ctx ends. It decides again when
// the queue or a worker changes, and when a busy worker may have become overdue.
func (s *Server) dispatch(ctx context.Context) {
	s.runs.Go(func() { s.maintainSchedule(ctx) })
	changed := s.cfg.Backend.Changed()
	for ctx.Err() == nil {
		select {
		case <-changed:
			changed = s.cfg.Backend.Changed()
			s.forgetRefusals()
		default:
		}
		isUnfinished, recheckAfter := s.startDue(ctx)
		if isUnfinished {
			continue
		}
		var recheck <-chan time.Time
		if recheckAfter > 0 {
			recheck = time.After(recheckAfter)
		}
		select {
		case <-ctx.Done():
		case <-s.wake:
		case <-recheck:
		case <-changed:
		}
	}
}

// startDue makes one decision and carries it out. It reports whether the next decision is due at
// once, or else after what time it is due. A time of 0 means only after a change.
func (s *Server) startDue(ctx context.Context) (isUnfinished bool, recheckAfter time.Duration) {
	s.mu.Lock()
	statuses := s.followWorkers()
	var decision schedule.Decision
	if !s.paused {
		decision = s.queue.order.Decide(time.Now(), s.scheduleWorkers(statuses))
	}
	s.mu.Unlock()
	for _, start := range decision.Starts {
		i := slices.IndexFunc(statuses, func(w WorkerStatus) bool { return w.Name == start.Worker })
		if err := s.startOn(ctx, start, statuses[i].Foreign > 0); errors.Is(err, ErrNoneFree) {
			return false, 0
		}
	}
	for _, p := range decision.Unresolved {
		s.resolveDemand(ctx, entryOf(p))
	}
	return len(decision.Starts)+len(decision.Unresolved) > 0, decision.RecheckAfter
}

// followWorkers returns the workers' states, and applies their changes to the cached candidates and
// the loaded models. s.mu is held.
func (s *Server) followWorkers() []WorkerStatus {
	statuses, revision := s.sched.backend.Workers()
	if revision != s.sched.revision {
		s.sched.revision = revision
		s.queue.invalidateCandidates()
	}
	unloads := make(map[string]uint64, len(statuses))
	for _, w := range statuses {
		if unloads[w.Name] = w.Unloads; w.Unloads != s.sched.unloads[w.Name] {
			s.queue.times.Unload(w.Name)
		}
	}
	for _, e := range s.queue.running {
		// A foreign prompt or a lost connection distorts the measurement.
		if a := e.active; a != nil && unloads[a.worker] != s.sched.unloads[a.worker] {
			a.isComplete = false
		}
	}
	s.sched.unloads = unloads
	return statuses
}

// knownWorkers returns the workers' states, or nil if the Backend does not report them.
func (s *Server) knownWorkers() []WorkerStatus {
	if !s.sched.isChoosing {
		return nil
	}
	statuses, _ := s.sched.backend.Workers()
	return statuses
}

// runningByWorker returns the prompt that each worker runs. A cut prompt counts for its first worker
// until that worker is released or runs another prompt. s.mu is held.
func (s *Server) runningByWorker(statuses []WorkerStatus) map[string]*entry {
	running := make(map[string]*entry, len(s.queue.running))
	for _, e := range s.queue.running { // the latest is last
		if e.active != nil && s.sched.isChoosing {
			running[e.active.worker] = e
		}
	}
	for _, w := range statuses {
		if e := running[w.Name]; e != nil && !w.Leased && isCut(e.lease) {
			delete(running, w.Name)
		}
	}
	return running
}

// scheduleWorkers returns the workers that run a prompt or may take one. s.mu is held.
func (s *Server) scheduleWorkers(statuses []WorkerStatus) []schedule.Worker {
	running := s.runningByWorker(statuses)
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
func (s *Server) resolveDemand(ctx context.Context, e *entry) {
	p, err := s.readPrompt(ctx, e)
	if err != nil {
		return
	}
	candidates, err := s.sched.backend.Candidates(p)
	s.mu.Lock()
	defer s.mu.Unlock()
	if e.isPending() {
		s.setCandidates(e, candidates, err)
	}
}

// setCandidates caches the candidates of a waiting prompt's demand, or why it has none. s.mu is held.
func (s *Server) setCandidates(e *entry, candidates []Candidate, err error) {
	d := s.queue.demands[e.demand]
	d.isResolved, d.candidates, d.problem = true, candidates, ""
	if err != nil {
		d.problem = err.Error()
		if !e.waits {
			e.waits = true
			s.note("prompt %s waits: %v", e.id, err)
		}
	}
	s.queue.applyCandidates(e.demand)
	s.queue.suggestTimes(e)
}

// startOn reserves the chosen worker and begins the prompt there. If that fails, the next decision differs.
func (s *Server) startOn(ctx context.Context, start schedule.Start, isBehindForeign bool) error {
	e := entryOf(start.Prompt)
	p, err := s.readPrompt(ctx, e)
	if err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if !e.isPending() || s.paused || s.queue.held[e.batch] || s.isOvertaken(e) {
		return nil
	}
	lease, err := s.sched.backend.ReserveOn(p, start.Worker)
	if err != nil {
		s.noteRefusal(e, start.Worker, err)
		return err
	}
	s.queue.order.Start(&e.plan)
	s.startTiming(e, lease.Worker(), start.Shared, !isBehindForeign && !isCut(lease))
	s.begin(ctx, e, lease)
	return nil
}

// isOvertaken reports whether a chosen prompt is no longer the next one for a Backend that is no
// Scheduler. A decision cannot see that such a Backend is busy, so a prompt may have been queued ahead
// of the chosen one before a worker became free. s.mu is held.
func (s *Server) isOvertaken(e *entry) bool {
	if s.sched.isChoosing {
		return false
	}
	starts := s.queue.order.Decide(time.Now(), s.scheduleWorkers(s.followWorkers())).Starts
	return len(starts) == 0 || entryOf(starts[0].Prompt) != e
}

// isCut reports whether a lease runs its prompt in parts on several workers.
func isCut(l Lease) bool {
	cut, ok := l.(interface{ IsCut() bool })
	return ok && cut.IsCut()
}

// noteRefusal keeps a demand from a worker until the workers change. s.mu is held.
func (s *Server) noteRefusal(e *entry, worker string, err error) {
	if errors.Is(err, ErrNoneFree) {
		return
	}
	d := s.queue.demands[e.demand]
	if len(d.refused) == 0 {
		s.sched.refused = append(s.sched.refused, e.demand)
	}
	d.refused = append(d.refused, worker)
	if !errors.Is(err, ErrBusy) {
		s.setCandidates(e, d.candidates, err)
	}
	s.queue.applyCandidates(e.demand)
}

func (s *Server) forgetRefusals() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, demand := range s.sched.refused {
		if d := s.queue.demands[demand]; d != nil {
			if d.refused = nil; len(d.candidates) > 0 {
				d.problem = ""
			}
			if d.isResolved {
				s.queue.applyCandidates(demand)
			}
		}
	}
	s.sched.refused = nil
}

// maintainSchedule does the scheduler's periodic work until ctx ends.
func (s *Server) maintainSchedule(ctx context.Context) {
	announce, save, expire := time.NewTicker(announceAfter), time.NewTicker(saveTimesInterval), time.NewTicker(problemLifetime)
	defer announce.Stop()
	defer save.Stop()
	defer expire.Stop()
	for {
		select {
		case <-ctx.Done():
			s.saveTimes(ctx)
			return
		case <-announce.C:
			s.announceForecasts()
		case <-save.C:
			s.saveTimes(ctx)
		case <-expire.C:
			s.expireProblems()
			s.retryUnreadable()
		}
	}
}

// expireProblems makes the dispatcher look for candidates again if a demand has none.
func (s *Server) expireProblems() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for demand, d := range s.queue.demands {
		if d.problem != "" {
			s.queue.order.ExpireCandidates(demand)
			s.wakeUp()
		}
	}
}

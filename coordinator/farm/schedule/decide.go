// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package schedule

import (
	"slices"
	"time"
)

const (
	// exactEffort bounds the part of a decision that places every prompt, and
	// sampledEffort the part that places a sample. Their unit is that of board.effort.
	exactEffort   = 300_000
	sampledEffort = 200_000
	// maxUnresolved bounds Decision.Unresolved.
	maxUnresolved = 256
	recheckAfter  = time.Second
	// never is the time, in seconds, at which a worker with IsBusy is assumed to be free.
	never = 1e12
)

// Start assigns a prompt to a free worker.
type Start struct {
	Prompt         *Prompt
	Worker, Shared string
}

// Decision is the result of Decide.
type Decision struct {
	// Starts has each prompt and each worker at most once. Call Queue.Start for each that begins.
	Starts []Start
	// Unresolved has one prompt for each demand whose candidates the decision needed.
	// Call SetCandidates for them, and then Decide again.
	Unresolved []*Prompt
	// RecheckAfter is not 0 if a worker stays idle because a busy one is expected to be
	// faster. Decide again after it, because the busy worker may become overdue.
	RecheckAfter time.Duration
}

// decider holds the state of one decision.
type decider struct {
	Decision
	*board
	queue      *Queue
	unresolved map[*demand]bool
	sets       []setState // by candidateSet.id
}

// setState is what the sampled part of a decision knows about a candidateSet.
type setState struct {
	// checkedAt is the number of open workers when hasOpen was computed, or 0.
	checkedAt int
	hasOpen   bool
	// skip is the number of prompts that the last sample still stands for.
	skip int
}

// Decide returns the prompts that start now. Among equal workers it prefers the first.
//
// It places prompts in order until every free worker has one. In a long queue it places
// the front exactly and a sample of the rest, so that its cost is bounded.
func (q *Queue) Decide(now time.Time, workers []Worker) Decision {
	if len(q.lanes) == 0 || !slices.ContainsFunc(workers, Worker.isFree) {
		return Decision{}
	}
	d := &decider{board: newBoard(q.times, now, workers, q.setCount), queue: q, unresolved: map[*demand]bool{}}
	d.effort = 0
	for i, w := range workers {
		if w.Run == nil && w.IsBusy {
			d.freeAt[i] = never
		}
	}
	m := q.newMerge()
	d.placeFront(m)
	if d.open > 0 {
		d.placeSample(m.cursors)
	}
	if d.open == 0 {
		d.RecheckAfter = 0
	}
	return d.Decision
}

// placeFront places every prompt in order, until exactEffort is spent or a demand is unresolved.
func (d *decider) placeFront(m *merge) {
	isFirst := true
	for p := m.peek(); p != nil && d.open > 0 && d.effort < exactEffort; p = m.peek() {
		if d.isBlocked(p) {
			m.skipWhile(d.isBlocked)
			continue
		}
		if !d.isResolved(p) {
			return
		}
		if isFirst {
			d.queue.clock, isFirst = m.startTag(), false
		}
		d.assign(p, d.findOptions(p.demand.set), 1)
		m.advance(true)
	}
}

// isBlocked reports whether a prompt is held, or is known to have no reachable worker.
func (d *decider) isBlocked(p *Prompt) bool {
	set := p.demand.set
	return p.batch.isHeld || set != nil && set.generation == d.queue.generation && len(d.findOptions(set)) == 0
}

// isResolved reports whether a prompt's candidates are known, and requests them if not.
func (d *decider) isResolved(p *Prompt) bool {
	if set := p.demand.set; set != nil && set.generation == d.queue.generation {
		return true
	}
	if !d.unresolved[p.demand] {
		d.unresolved[p.demand] = true
		d.Unresolved = append(d.Unresolved, p)
	}
	return false
}

// assign places a prompt that stands for count prompts, and reports whether it starts.
func (d *decider) assign(p *Prompt, options []option, count int) bool {
	at := d.place(p.Work, options)
	if d.isOpen[at.worker] {
		count = 1
	}
	if !d.book(p.Work, at, count) {
		if d.RecheckAfter == 0 && slices.ContainsFunc(options, d.isOptionOpen) {
			d.RecheckAfter = recheckAfter
		}
		return false
	}
	start := Start{Prompt: p, Worker: d.workers[at.worker].Name}
	if at.resource != 0 {
		candidates := p.demand.set.candidates
		start.Shared = candidates[slices.IndexFunc(candidates, func(c Candidate) bool { return c.Worker == start.Worker })].Shared
	}
	d.Starts = append(d.Starts, start)
	return true
}

func (d *decider) isOptionOpen(o option) bool { return d.isOpen[o.worker] }

// placeSample finds prompts for the workers that the front left idle. It considers only
// prompts that such a worker can run, and lets one stand for several that follow it.
// Lanes are visited one after the other, the client whose turn it is first.
func (d *decider) placeSample(cursors []cursor) {
	remaining := 0
	for _, c := range cursors {
		remaining += len(c.prompts)
	}
	stride := 1 + remaining*(promptEffort+len(d.workers))/sampledEffort
	limit := d.effort + 2*sampledEffort
	d.sets = make([]setState, d.queue.setCount)
	for _, c := range cursors {
		for _, p := range c.prompts {
			// After an unresolved prompt nothing starts, because that prompt may come first.
			if p.batch.isHeld || !d.isResolved(p) || len(d.Unresolved) > 0 {
				if len(d.Unresolved) >= maxUnresolved {
					return
				}
				continue
			}
			state := &d.sets[p.demand.set.id]
			if state.skip > 0 {
				state.skip--
				continue
			}
			if !d.hasOpenWorker(p.demand.set, state) {
				continue
			}
			options := d.findOptions(p.demand.set)
			if d.effort > limit {
				// The queue is too varied to sample. A prompt this far back takes a free worker.
				options = slices.DeleteFunc(slices.Clone(options), func(o option) bool { return !d.isOptionOpen(o) })
			}
			if !d.assign(p, options, stride) {
				state.skip = stride - 1
			} else if d.open == 0 {
				return
			}
		}
	}
}

// hasOpenWorker reports whether a free worker without a prompt is in a set.
func (d *decider) hasOpenWorker(set *candidateSet, state *setState) bool {
	if state.checkedAt == 0 || state.hasOpen && state.checkedAt != d.open {
		state.checkedAt = d.open
		state.hasOpen = slices.ContainsFunc(d.findOptions(set), d.isOptionOpen)
	}
	return state.hasOpen
}

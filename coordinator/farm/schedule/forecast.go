// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package schedule

import (
	"fmt"
	"math"
	"slices"
	"time"
)

// Reason says why a prompt waits. It is "" for a running prompt.
type Reason string

// The reasons for waiting.
const (
	ReasonStarting     Reason = "starting"
	ReasonBusy         Reason = "busy"
	ReasonFasterWorker Reason = "faster_worker"
	ReasonShare        Reason = "share"
	ReasonPaused       Reason = "paused"
	ReasonNoWorker     Reason = "no_worker"
)

// Estimate is the forecast for one prompt. A paused prompt and a prompt without a
// worker have only Prompt and Reason.
type Estimate struct {
	// Prompt is nil for a running prompt.
	Prompt *Prompt
	Worker string
	Reason Reason
	// Start and End are the expected times. About nine of ten prompts end between
	// Earliest and Latest, unless later prompts overtake them.
	Start, End, Earliest, Latest time.Time
	// Duration is the expected time on the worker, including the load.
	Duration time.Duration
}

// Explain returns the reason as a sentence, or "" for a running prompt.
func (e Estimate) Explain() string {
	switch e.Reason {
	case ReasonStarting:
		return fmt.Sprintf("It is about to start on %s.", e.Worker)
	case ReasonBusy:
		return "The workers that can run it are busy."
	case ReasonFasterWorker:
		return fmt.Sprintf("It waits for %s, where it ends sooner than on a free worker.", e.Worker)
	case ReasonShare:
		return "Other clients have their turn first."
	case ReasonPaused:
		return "Its batch is paused."
	case ReasonNoWorker:
		return "No reachable worker has its node classes and files."
	}
	return ""
}

// Forecast has an Estimate for every prompt.
type Forecast struct {
	// Running is indexed by the worker's name.
	Running map[string]Estimate
	// Waiting is in queue order. Prompts that cannot run come last.
	Waiting []Estimate
}

// Snapshot is a copy of a Queue and its workers at one time.
type Snapshot struct {
	now     time.Time
	times   *Times
	workers []Worker
	merge   *merge
	sets    int
	// states has the mutable state of the prompts of each cursor, which cursor.lane indexes.
	states [][]promptState
	count  int
}

type promptState struct {
	set    *candidateSet
	isHeld bool
}

// Snapshot copies what Forecast needs, so that Forecast can run while the queue changes.
func (q *Queue) Snapshot(now time.Time, workers []Worker) *Snapshot {
	s := &Snapshot{now: now, times: q.times.Clone(), workers: slices.Clone(workers), merge: q.newMerge(), sets: q.setCount}
	s.merge.pricer.times = s.times
	for i, w := range s.workers {
		if w.Run != nil {
			run := *w.Run
			s.workers[i].Run = &run
		}
	}
	for i := range s.merge.cursors {
		c := &s.merge.cursors[i]
		c.prompts, c.lane = slices.Clone(c.prompts), i
		states := make([]promptState, len(c.prompts))
		for j, p := range c.prompts {
			states[j] = promptState{set: p.demand.set, isHeld: p.batch.isHeld}
		}
		s.states, s.count = append(s.states, states), s.count+len(states)
	}
	return s
}

const (
	// rangeFactor converts a mean absolute error to the half-width of a range that holds nine of ten cases.
	rangeFactor = 2.5
	// commonError is the fraction of the error that a worker's prompts have in common.
	commonError = 0.5
	// guessError is the relative error of a guessed duration.
	guessError = 1.0
	// maxHorizon, about 100 years in seconds, keeps a time.Duration from overflowing.
	maxHorizon = 3e9
)

// uncertainty accumulates the error of one worker's schedule.
type uncertainty struct {
	squares float64 // of the estimated durations
	guessed float64 // seconds
}

// forecaster holds the state of one forecast.
type forecaster struct {
	*board
	now    time.Time
	errors []uncertainty
}

// Forecast places every prompt. A demand whose candidates were never set is assumed to run on any
// worker. The cost is proportional to prompts times workers.
func (s *Snapshot) Forecast() Forecast {
	f := forecaster{board: newBoard(s.times, s.now, s.workers, s.sets), now: s.now, errors: make([]uncertainty, len(s.workers))}
	out := Forecast{Running: map[string]Estimate{}, Waiting: make([]Estimate, 0, s.count)}
	for i, w := range s.workers {
		if w.Run != nil {
			isGuess := f.findRunRow(w.Run.work.Kind).isGuess && w.Run.timedSteps == 0
			e := f.estimate(placement{option: option{worker: int32(i)}, end: f.freeAt[i], isGuess: isGuess})
			e.Start, e.Duration = w.Run.began, e.End.Sub(w.Run.began)
			out.Running[w.Name] = e
		}
	}
	m := *s.merge
	m.cursors = slices.Clone(m.cursors)
	var blocked []Estimate
	var newest *Prompt // the last to arrive among the prompts that are placed
	for p := m.peek(); p != nil; p = m.peek() {
		states := s.states[m.cursors[0].lane]
		ownAhead := len(states) - len(m.cursors[0].prompts)
		state := states[ownAhead]
		options := f.findOptions(state.set)
		m.advance(!state.isHeld && len(options) > 0)
		switch {
		case state.isHeld:
			blocked = append(blocked, Estimate{Prompt: p, Reason: ReasonPaused})
		case len(options) == 0:
			blocked = append(blocked, Estimate{Prompt: p, Reason: ReasonNoWorker})
		default:
			e := f.placePrompt(p, options)
			if newest == nil || p.Sequence > newest.Sequence {
				newest = p
			} else if e.Reason == ReasonBusy && newest.Client != p.Client && 2*ownAhead < len(out.Waiting) {
				// The prompt was overtaken, and most prompts ahead of it are those of other clients.
				e.Reason = ReasonShare
			}
			out.Waiting = append(out.Waiting, e)
		}
	}
	out.Waiting = append(out.Waiting, blocked...)
	return out
}

func (f *forecaster) placePrompt(p *Prompt, options []option) Estimate {
	at := f.place(p.Work, options)
	e := f.estimate(at)
	e.Prompt, e.Reason = p, ReasonBusy
	if f.book(p.Work, at, 1) {
		e.Reason = ReasonStarting
	} else if f.open > 0 && slices.ContainsFunc(options, func(o option) bool { return f.isOpen[o.worker] }) {
		e.Reason = ReasonFasterWorker
	}
	return e
}

// estimate adds a placement to its worker's uncertainty and returns its times.
func (f *forecaster) estimate(p placement) Estimate {
	u, seconds := &f.errors[p.worker], p.end-p.start
	if p.isGuess {
		u.guessed += seconds
	} else {
		u.squares += seconds * seconds
	}
	margin := rangeFactor*f.times.Spread*math.Hypot(math.Sqrt(u.squares), commonError*p.start) + guessError*u.guessed
	ratio := 1 + margin/max(p.end, minSeconds)
	return Estimate{
		Worker: f.workers[p.worker].Name, Duration: toDuration(seconds),
		Start: f.now.Add(toDuration(p.start)), End: f.now.Add(toDuration(p.end)),
		Earliest: f.now.Add(toDuration(p.end / ratio)), Latest: f.now.Add(toDuration(p.end * ratio)),
	}
}

func toDuration(seconds float64) time.Duration {
	return time.Duration(min(seconds, maxHorizon) * float64(time.Second))
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package runcore

import (
	"cmp"
	"fmt"
	"slices"
)

const (
	maxFailures     = 3 // attempts that may end with a Failed event in one epoch; the last is not retried
	maxForwards     = 256
	trackedBranches = 4  // branches per run whose last pipeline is remembered
	maxRuns         = 64 // runs remembered; the client of an evicted run sends its class again
)

// run is the state of one image or video.
type run struct {
	id            string
	class         string               // numerics class that it began with; empty before the first answer
	beganDegraded *plan                // pipeline on which it began while a member was absent, or nil
	lastClass     string               // numerics class of the pipeline of its latest attempt
	held          bool                 // it keeps the stages attached even without forwards
	lastPipeline  [trackedBranches]int // by branch: number of the last pipeline used, plus one
	isParallel    bool                 // it has had several forwards at one time
	lead          int                  // ticks by which it is ahead of the first pipeline alone
}

// forward is a requested forward. It is either queued or in flight on a pipeline.
//
// A forward is retried by putting it back in the queue, from which dispatch starts it again. After
// the loss of a node or a session, requeueAll does so without a limit other than the callers'
// deadlines. After an error of the forward itself, retryOrFail does so until maxFailures is
// reached.
type forward struct {
	Forward
	run          *run
	needs        Needs
	binding      Binding
	cache        string // see Ask
	queuedAt     int    // tick at which it was first asked for
	epoch        uint64 // newest epoch that any of its callers has seen
	calls        []call
	plan         *plan   // nil while it is queued
	attempt      Attempt // the latest attempt
	attempts     int
	lastProgress int      // last tick at which the attempt made progress
	missingParts []string // nodes whose part of the output has not arrived
	unfinished   []*link  // members that have not reported Done
	class        string   // numerics class of the attempt, if it differs from the plan's
	failures     int      // Failed events in the epoch of the latest attempt
	lastFailedOn *plan    // pipeline to avoid on a retry
	stalls       int      // number of stall timeouts
	isStalled    bool     // the attempt has made no progress since its stall timeout
	refusedBy    []*plan  // on-demand replicas that do not accept its graph

	backup    *forward // its backup in flight, or nil
	hadBackup bool     // the latest attempt has got its one backup
	original  *forward // set in a backup, which has no calls and is not in Core.forwards
}

type call struct {
	id       uint64
	deadline int // in ticks
}

// enqueue queues a forward, or adds the call to an identical forward that is in progress.
func (c *Core) enqueue(e Ask) {
	k := call{e.Call, c.now + e.Ticks}
	if i := slices.IndexFunc(c.forwards, func(f *forward) bool { return f.Forward == e.Forward }); i >= 0 {
		f := c.forwards[i] // compute it once and answer every call
		f.calls, f.epoch = append(f.calls, k), max(f.epoch, e.Epoch)
		return
	}
	if len(c.forwards) >= maxForwards {
		c.emit(Refuse{e.Call, ErrBusy})
		return
	}
	f := &forward{Forward: e.Forward, run: c.touchRun(e.Forward.Run), needs: e.Needs, binding: e.Binding, cache: e.Cache, queuedAt: c.now, epoch: e.Epoch, calls: []call{k}}
	if f.run.class == "" { // the run is new, or began at another coordinator
		f.run.class = e.Class
	}
	f.run.isParallel = f.run.isParallel || slices.ContainsFunc(c.forwards, func(o *forward) bool { return o.run == f.run })
	c.forwards = append(c.forwards, f)
	c.lastUsed = c.now
}

// touchRun finds or creates a run and marks it as most recently used. At maxRuns, it evicts the
// least recently used idle run.
func (c *Core) touchRun(id string) *run {
	r := &run{id: id}
	if i := slices.IndexFunc(c.runs, func(r *run) bool { return r.id == id }); i >= 0 {
		r = c.runs[i]
		c.runs = slices.Delete(c.runs, i, i+1)
	} else if len(c.runs) >= maxRuns {
		if i := slices.IndexFunc(c.runs, func(r *run) bool { return !c.isInUse(r) }); i >= 0 {
			c.runs = slices.Delete(c.runs, i, i+1)
		}
	}
	c.runs = append(c.runs, r)
	return r
}

// startAttempt sends a forward to the first stage of a pipeline, for the first time or as a retry.
func (c *Core) startAttempt(f *forward, p *plan, slot int) {
	if f.attempt.Epoch != p.Epoch {
		f.failures = 0
	}
	if f.run.lastPipeline[f.Branch%trackedBranches] = p.Pipeline + 1; !p.OtherClass { // other rows of the run stay in their class
		f.run.lastClass = p.Class
	}
	if !p.hasInFlight() {
		p.busySince = c.now
	}
	c.recordCacheUse(f, p)
	p.seq[slot]++
	p.inFlight[slot], p.abandoned[slot] = f, false
	f.plan, f.attempt, f.lastProgress, f.missingParts, f.unfinished, f.class = p, Attempt{p.Epoch, p.Pipeline, slot, p.seq[slot]}, c.now, nil, slices.Clone(p.links), ""
	f.attempts, f.hadBackup, f.isStalled = f.attempts+1, false, false
	for _, l := range p.links {
		if l.Stage == 0 {
			c.emit(Write{l.Link, f.attempt, f.Forward, f.original != nil})
		}
		if l.Stage == len(p.Stages)-1 {
			f.missingParts = append(f.missingParts, l.Node)
		}
	}
}

// forwardOnLink is like forwardOf, but also returns nil unless the link is up and belongs to the
// attempt's pipeline.
func (c *Core) forwardOnLink(of Link, try Attempt) *forward {
	if _, l := c.findLink(of); l == nil || l.state != up || try.Epoch != of.Epoch || try.Pipeline != of.Pipeline {
		return nil
	}
	return c.forwardOf(try)
}

// forwardOf returns the forward of an attempt, or nil if the attempt is no longer in flight.
func (c *Core) forwardOf(try Attempt) *forward {
	for _, p := range c.plans {
		if p.Epoch == try.Epoch && p.Pipeline == try.Pipeline && try.Slot < len(p.inFlight) {
			if f := p.inFlight[try.Slot]; f != nil && f.attempt == try {
				return f
			}
		}
	}
	return nil
}

func (c *Core) handleArrived(e Arrived) {
	if f := c.forwardOf(e.Attempt); f != nil {
		f.missingParts = slices.DeleteFunc(f.missingParts, func(n string) bool { return n == e.Node })
		c.recordProgress(f)
		c.answerIfComplete(f)
	}
}

// answerIfComplete answers a forward once its whole output has arrived and all members have
// reported Done.
func (c *Core) answerIfComplete(f *forward) {
	if len(f.missingParts) == 0 && len(f.unfinished) == 0 {
		c.answer(f)
	}
}

// answer returns a forward's output to its callers. If an exact forward was computed with the wrong
// numerics class, it is retried or refused instead.
func (c *Core) answer(f *forward) {
	if f.original != nil {
		f = c.adoptBackup(f)
	}
	c.cancelBackup(f)
	r, p := f.run, f.plan
	p.lastRun, p.lastTicks, p.busySince, p.wasOvertaken = r, c.now-p.busySince, c.now, false
	r.lead += c.ticksOnFirst(p)
	if f.binding.Only {
		p.avoidUntil = max(p.avoidUntil, c.now+reservationTime)
	}
	if p.degradedClass = f.class; p.degradedClass != "" {
		p.retryPlannedAt = c.now + degradedRetryDelay
	}
	class := cmp.Or(f.class, p.Class)
	if r.class == "" {
		if r.class = class; class != p.Class {
			r.beganDegraded = p
		}
	}
	if f.Exact && r.beganDegraded == p && class == p.Class {
		c.refuse(&RejoinedError{r.class, class}, func(o *forward, _ call) bool { return o == f })
		return
	}
	if r.class != class && f.Exact { // another plan computed it, or a member was absent
		c.requeue(f)
		return
	}
	for _, k := range f.calls {
		c.emit(Answer{Call: k.id, Attempt: f.attempt, Tries: f.attempts, Class: r.class})
	}
	c.removeForward(f)
}

// retryOrFail handles an error that affects only this forward. It retries the forward, preferably
// on another pipeline, and refuses it after maxFailures failures. A failed backup is only cancelled.
func (c *Core) retryOrFail(f *forward, e Failed) {
	f.plan.avoidUntil = c.now + failureBackoff
	if e.IsRefusal || f.original != nil {
		f.refusedBy = append(f.refusedBy, f.plan)
		c.requeue(f)
		return
	}
	if f.failures++; f.failures < maxFailures {
		f.lastFailedOn = f.plan
		c.requeue(f)
		return
	}
	_, l := c.findLink(e.Link)
	c.refuse(&FailedError{e.Link.Epoch, e.Link.Stage, l.Node, l.member.Name, e.Why}, func(o *forward, _ call) bool { return o == f })
}

// requeueAll retries the forwards in flight on a pipeline that has lost a node or a session. A
// forward whose output has already arrived is answered instead of repeated.
func (c *Core) requeueAll(p *plan) {
	for _, f := range p.inFlight {
		switch {
		case f == nil:
		case len(f.missingParts) == 0: // the output has arrived
			c.answer(f)
		default:
			c.requeue(f)
		}
	}
}

// requeue cancels a forward's attempt and frees its slot. The forward is queued again, and dispatch
// retries it when a pipeline is available. A backup ends instead.
func (c *Core) requeue(f *forward) {
	if c.cancelBackup(f); f.original != nil {
		f.original.backup = nil
	}
	for _, l := range f.plan.links {
		if l.state == up {
			c.emit(Drop{l.Link, f.attempt})
		}
	}
	f.plan.inFlight[f.attempt.Slot], f.plan.abandoned[f.attempt.Slot] = nil, true
	f.plan = nil
}

// refuse ends the matching calls with an error, or without an action if why is nil. It then cancels
// the forwards that have no calls left.
func (c *Core) refuse(why error, which func(*forward, call) bool) {
	over := false
	for _, f := range c.forwards {
		f.calls = slices.DeleteFunc(f.calls, func(k call) bool {
			ends := which(f, k)
			if ends && why != nil {
				c.emit(Refuse{k.id, why})
			}
			return ends
		})
		over = over || len(f.calls) == 0
	}
	if !over {
		return
	}
	for _, f := range slices.Clone(c.forwards) {
		if len(f.calls) == 0 {
			if f.plan != nil {
				c.requeue(f)
			}
			c.removeForward(f)
		}
	}
}

func (c *Core) removeForward(f *forward) {
	if f.plan != nil {
		f.plan.inFlight[f.attempt.Slot] = nil
	}
	c.forwards = slices.DeleteFunc(c.forwards, func(o *forward) bool { return o == f })
}

// blockingLinks returns the members that a forward in flight is waiting for. They belong to the
// earliest stage that has not finished or delivered its part.
func (f *forward) blockingLinks() []*link {
	from := f.unfinished
	if len(from) == 0 { // computed, but the output has not arrived
		for _, l := range f.plan.links {
			if l.Stage == len(f.plan.Stages)-1 && slices.Contains(f.missingParts, l.Node) {
				from = append(from, l)
			}
		}
	}
	var out []*link
	for _, l := range from {
		if l.Stage == from[0].Stage {
			out = append(out, l)
		}
	}
	return out
}

// Waits describes what a call is waiting for. It returns "" if the call has ended.
func (c *Core) Waits(id uint64) string {
	for _, f := range c.forwards {
		if slices.ContainsFunc(f.calls, func(k call) bool { return k.id == id }) {
			return c.waitReason(f)
		}
	}
	return ""
}

func (c *Core) waitReason(f *forward) string {
	p := c.servingPlan()
	switch {
	case f.plan != nil:
		l := f.blockingLinks()[0]
		return fmt.Sprintf("stage %d on node %s", l.Stage, l.member.Name)
	case p == nil && c.noPlanReason != "":
		return "a plan that runs: " + c.noPlanReason
	case p == nil:
		return "the stages of the deployment"
	case f.Exact && f.run.class != "" && !slices.ContainsFunc(c.plans, func(o *plan) bool { return o.isUp() && cmp.Or(o.degradedClass, o.Class) == f.run.class }):
		return fmt.Sprintf("a plan with numerics %s, which the run began with; the one that runs has %s", f.run.class, cmp.Or(p.degradedClass, p.Class))
	}
	if need := p.unmetNeed(f.needs); need != "" {
		return "a plan with room for its " + need
	}
	return "one of the forwards before it"
}

func (c *Core) isInUse(r *run) bool {
	return r.held || slices.ContainsFunc(c.forwards, func(f *forward) bool { return f.run == r })
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import "slices"

// Stages keep the constants and conditionings of every run that was announced to them, but a plan
// reserves memory for one run only. They are a cache: the endpoint can announce a run again at
// any time. This file evicts from that cache when a stage is out of memory.

// isLive reports whether a slot holds an attempt that a caller still waits for.
func (o *owner) isLive(f *attempt) bool {
	return f != nil && f.ctx.Err() == nil && o.calls[f.call.id] == f.call
}

// starvedAttempt returns the attempt that waits for memory on a pipeline, or nil. No other attempt is
// announced meanwhile, since it would take the memory that becomes free.
func (o *owner) starvedAttempt(p *pipeline) *attempt {
	if i := slices.IndexFunc(p.attempts, func(f *attempt) bool { return o.isLive(f) && f.starved && !f.sent }); i >= 0 {
		return p.attempts[i]
	}
	return nil
}

// evictFor frees memory for an attempt that a stage could not prepare, and announces it again. It
// evicts the least recently used idle run, or else waits for the attempts that are being computed,
// or else evicts everything. It returns false if the attempt does not fit even then.
func (o *owner) evictFor(p *pipeline, f *attempt) bool {
	hasAttempt := func(st *stageRun, sent bool) bool {
		return slices.ContainsFunc(p.attempts, func(g *attempt) bool { return o.isLive(g) && (st == nil || g.run == st) && (g.sent || !sent) })
	}
	var idlest *stageRun
	for _, st := range p.runs {
		if h := o.pinned[st.run]; !hasAttempt(st, false) && (h == nil || h.ready == nil) && (idlest == nil || st.used < idlest.used) {
			idlest = st
		}
	}
	f.starved, f.run.failed = true, false
	switch {
	case idlest != nil && !hasAttempt(f.run, true):
		p.removeRuns(func(_ string, st *stageRun) bool { return st == idlest })
		p.renewRun(f.run)
	case hasAttempt(nil, true):
		return true // sendReady is called again when they end
	case f.evictedAll:
		f.run.failed = true
		return false
	default:
		f.evictedAll = true
		for _, st := range p.runs {
			p.renewRun(st)
		}
	}
	_, fault := p.prepare(f.run, f.call.forward.Conditioning, f.conditioning) // the stages' replies call sendReady
	return fault == nil
}

// renewRun has the stages drop a run, and gives it a new id under which it is announced again.
// Late replies for the old id are then ignored.
func (p *pipeline) renewRun(st *stageRun) {
	id, raw, err := newRunID()
	if err != nil {
		return // it keeps its memory
	}
	p.endAtStages(st)
	st.id, st.raw = id, raw
}

// retryStarved retries the attempts that wait for memory.
func (o *owner) retryStarved() {
	for _, p := range o.plans {
		if o.starvedAttempt(p) != nil {
			o.sendReady(p)
		}
	}
}

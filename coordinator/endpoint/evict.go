// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"slices"
	"strings"
)

// Stages keep the constants and conditionings of every run that was announced to them, but a plan
// reserves memory for one run only. They are a cache: the endpoint can announce a run again at
// any time. This file evicts from that cache when a stage is out of memory.

// isOutOfMemory reports whether a stage refused a command for lack of memory. Stages send errors
// as text, and this is the text of engine.ErrNoMemory in all releases.
func isOutOfMemory(f *Fault) bool { return strings.Contains(f.Reason, "device memory: ") }

// isLive reports whether a slot holds an attempt that a caller still waits for.
func (o *owner) isLive(f *flight) bool {
	return f != nil && f.ctx.Err() == nil && o.calls[f.call.id] == f.call
}

// starved returns the attempt that waits for memory on a pipeline, or nil. No other attempt is
// announced meanwhile, since it would take the memory that becomes free.
func (o *owner) starved(p *placed) *flight {
	if i := slices.IndexFunc(p.flights, func(f *flight) bool { return o.isLive(f) && f.starved && !f.sent }); i >= 0 {
		return p.flights[i]
	}
	return nil
}

// evictFor frees memory for an attempt that a stage could not prepare, and announces it again. It
// evicts the least recently used idle run, or else waits for the attempts that are being computed,
// or else evicts everything. It returns false if the attempt does not fit even then.
func (o *owner) evictFor(p *placed, f *flight) bool {
	hasFlight := func(st *staged, sent bool) bool {
		return slices.ContainsFunc(p.flights, func(g *flight) bool { return o.isLive(g) && (st == nil || g.staged == st) && (g.sent || !sent) })
	}
	var idlest *staged
	for _, st := range p.staged {
		if h := o.holds[st.run]; !hasFlight(st, false) && (h == nil || h.ready == nil) && (idlest == nil || st.used < idlest.used) {
			idlest = st
		}
	}
	f.starved, f.staged.failed = true, false
	switch {
	case idlest != nil && !hasFlight(f.staged, true):
		p.unstage(func(_ string, st *staged) bool { return st == idlest })
		p.restage(f.staged)
	case hasFlight(nil, true):
		return true // launch is called again when they end
	case f.alone:
		f.staged.failed = true
		return false
	default:
		f.alone = true
		for _, st := range p.staged {
			p.restage(st)
		}
	}
	_, fault := p.prepared(f.staged, f.call.forward.Conditioning, f.conditioning) // the stages' replies call launch
	return fault == nil
}

// restage has the stages drop a run, and gives it a new id under which it is announced again.
// Late replies for the old id are then ignored.
func (p *placed) restage(st *staged) {
	id, raw, err := newRunID()
	if err != nil {
		return // it keeps its memory
	}
	p.endAtStages(st)
	st.id, st.raw = id, raw
}

// launchStarved retries the attempts that wait for memory.
func (o *owner) launchStarved() {
	for _, p := range o.plans {
		if o.starved(p) != nil {
			o.launch(p)
		}
	}
}

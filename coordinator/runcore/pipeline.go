// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package runcore

import (
	"cmp"
	"slices"
)

// choosePipeline returns the pipeline that would finish a forward first, and a free slot on it. It
// returns nil if the forward must wait for a slot, for stages to attach, or for another plan.
func (c *Core) choosePipeline(f *forward) (best *plan, slot int) {
	best, shouldWait := c.boundPipeline(f)
	if best == nil && !shouldWait && !f.binding.Only {
		if best = c.cachePipeline(f); best == nil {
			best = c.bestPipeline(f)
		}
	}
	if best == nil {
		return nil, -1
	}
	if slot = best.readySlot(); slot < 0 {
		best.queued++
		return nil, -1
	}
	return best, slot
}

// bestPipeline returns the pipeline that suits an unbound forward best, or nil.
func (c *Core) bestPipeline(f *forward) (best *plan) {
	for _, p := range c.candidates {
		if p.OtherClass || !c.canTake(p, f) || !f.matchesAffinity(p, c.candidates) {
			continue
		}
		if best == nil || c.comparePipelines(f, p, best) < 0 {
			best = p
		}
	}
	return best
}

// canTake reports whether a pipeline meets a forward's needs, and has its numerics class if it is exact.
func (c *Core) canTake(p *plan, f *forward) bool {
	hasClass := !f.Exact || f.run.class == "" || f.run.beganDegraded == p || c.mayProduce(p, f.run.class)
	return hasClass && p.unmetNeed(f.needs) == "" && !slices.Contains(f.refusedBy, p)
}

// degradedRetryDelay is the number of ticks after which a pipeline that answered without one of its
// members is tried for its planned numerics class again. The member may be back by then.
const degradedRetryDelay = 40

// mayProduce reports whether a pipeline's next answer may have a numerics class.
func (c *Core) mayProduce(p *plan, class string) bool {
	return class == cmp.Or(p.degradedClass, p.Class) || class == p.Class && c.now >= p.retryPlannedAt
}

// readySlot returns a slot in which an attempt can start now, or -1.
func (p *plan) readySlot() int {
	if !p.isUp() {
		return -1
	}
	return p.freeSlot()
}

// comparePipelines returns a negative number if p suits the forward better than q. It prefers, in
// this order, a pipeline on which the forward did not last fail, one that is not avoided, fewer caches
// of other runs, an earlier finish, a free slot, and the branch's last pipeline, which has its conditioning.
func (c *Core) comparePipelines(f *forward, p, q *plan) int {
	at := f.run.lastPipeline[f.Branch%trackedBranches] - 1
	return cmp.Or(
		trueFirst(f.lastFailedOn == q, f.lastFailedOn == p),
		trueFirst(c.isAvoided(q), c.isAvoided(p)),
		cmp.Compare(c.countCompetingCaches(f, p), c.countCompetingCaches(f, q)),
		cmp.Compare(c.finishTime(p), c.finishTime(q)),
		trueFirst(p.readySlot() >= 0, q.readySlot() >= 0),
		trueFirst(at == p.Pipeline, at == q.Pipeline),
	)
}

// trueFirst compares two booleans so that true sorts before false.
func trueFirst(p, q bool) int {
	switch {
	case p == q:
		return 0
	case p:
		return -1
	}
	return 1
}

// finishTime estimates how long one more forward would take, in the unit of Plan.Takes.
func (c *Core) finishTime(p *plan) float64 {
	before := p.queued
	for _, f := range p.inFlight {
		if f != nil {
			before++
		}
	}
	interval := c.interval(p)
	return float64(max(p.Takes, 1))*interval/float64(max(p.Every, 1)) + float64(before)*interval
}

// matchesAffinity reports whether a forward may use a pipeline. If branches are pinned, it must be
// the branch's own. Otherwise it must have the run's numerics class. If no pipeline qualifies, any
// may be used.
func (f *forward) matchesAffinity(p *plan, pipelines []*plan) bool {
	own := func(p *plan) bool {
		if p.Branches > 0 {
			return p.Pipeline == int(f.Branch)%p.Branches
		}
		return !p.OtherClass && p.Class == cmp.Or(f.run.lastClass, f.run.class)
	}
	return own(p) || !slices.ContainsFunc(pipelines, own)
}

// attachGrace is the number of ticks for which forwards wait for a pipeline that is attaching for
// the first time or after being idle, although another one already serves.
const attachGrace = 4

// isAlmostUp reports whether each link of a pipeline is up, or is not yet tried and began to attach
// within attachGrace.
func (c *Core) isAlmostUp(p *plan) bool {
	return p.active && !slices.ContainsFunc(p.links, func(l *link) bool {
		return l.state != up && (l.state != attaching || l.tried || c.now-l.since > attachGrace)
	})
}

// isUp reports whether all links of a pipeline are attached.
func (p *plan) isUp() bool {
	return !slices.ContainsFunc(p.links, func(l *link) bool { return l.state != up })
}

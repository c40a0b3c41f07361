// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package runcore

import "slices"

// Durations that concern on-demand replicas, in ticks.
const (
	bindTimeout     = 100 // for which a bound forward waits for its replica to load or attach
	reservationTime = 40  // for which a replica stays reserved after an exclusive forward
	failureBackoff  = 200 // for which unbound forwards avoid a replica on which a forward failed
)

// measurementLife is the number of measurements of other pipelines after which a pipeline's own
// measurement expires. A replica that was slow for a while is then tried again.
const measurementLife = 64

// measurementNoise is the ratio up to which two measured speeds count as equal. A forward should not
// leave the pipeline that has its conditioning for less.
const measurementNoise = 1.1

// Binding asks for the replica on one node. The zero value allows any replica.
type Binding struct {
	Node string // node name
	// Only refuses the forward instead of using another replica. It also reserves an on-demand replica:
	// unbound forwards avoid it.
	Only bool
}

// replicaState is what a pipeline records for the choice among replicas.
type replicaState struct {
	avoidUntil int     // tick until which unbound forwards avoid it
	cost       float64 // measured cost divided by the forecast; 0: measured less than twice
	lastCost   float64 // the same, of the latest measurement alone
	measuredAt int     // Core.measurements at its latest measurement
	busySince  int     // tick at which it began its oldest forward in flight
	lastRun    *run    // of its latest answer
	lastTicks  int     // for which it was busy with that answer
	// wasOvertaken means that a backup has finished first since that answer. Its speed is then unknown, so
	// its forwards get their backups without delay.
	wasOvertaken bool
}

// retire removes a pipeline that has left its plan, and requeues its forwards.
func (c *Core) retire(e Retire) {
	isRetired := func(p *plan) bool { return p.Epoch == e.Epoch && p.Pipeline == e.Pipeline }
	if i := slices.IndexFunc(c.plans, isRetired); i >= 0 {
		c.requeueAll(c.plans[i])
		c.removePlans(isRetired)
	}
}

// measure records a pipeline's speed. It keeps the faster of the last two measurements, so that one
// slow forward, such as the first, does not count.
func (c *Core) measure(e Measured) {
	for _, p := range c.plans {
		if p.Epoch == e.Epoch && p.Pipeline == e.Pipeline && e.Cost > 0 {
			cost := e.Cost / float64(max(p.Every, 1))
			c.measurements++
			p.cost, p.lastCost, p.measuredAt = min(cost, p.lastCost), cost, c.measurements
		}
	}
}

// slowdown returns how much slower than forecast an on-demand replica is, relative to the first
// pipeline. It is 1 unless both were measured.
func (c *Core) slowdown(p *plan) float64 {
	i := slices.IndexFunc(c.candidates, func(o *plan) bool { return !o.OnDemand && o.cost > 0 })
	if !p.OnDemand || p.cost == 0 || i < 0 || c.measurements-p.measuredAt > measurementLife {
		return 1
	}
	if ratio := p.cost / c.candidates[i].cost; max(ratio, 1/ratio) > measurementNoise {
		return ratio
	}
	return 1
}

// isOn reports whether a pipeline can be bound by the name of a node. Pipelines with pinned branches
// cannot, because a run needs all of them.
func (p *plan) isOn(node string) bool {
	return p.Branches == 0 && slices.ContainsFunc(p.links, func(l *link) bool { return l.member.Name == node })
}

// boundPipeline returns the pipeline that a forward is bound to, if it can take the forward. Otherwise
// shouldWait reports whether it is about to.
func (c *Core) boundPipeline(f *forward) (bound *plan, shouldWait bool) {
	if f.binding.Node == "" || !f.binding.Only && f.failures >= maxFailures-1 {
		return nil, false
	}
	for _, p := range c.candidates {
		if p.isOn(f.binding.Node) && c.canTake(p, f) {
			return p, false
		}
	}
	isAttaching := func(p *plan) bool {
		return p.isOn(f.binding.Node) && !p.isUp() && !slices.ContainsFunc(p.links, func(l *link) bool { return l.state == down })
	}
	isComing := slices.Contains(c.loading, f.binding.Node) || slices.ContainsFunc(c.plans, isAttaching)
	return nil, isComing && c.now-f.queuedAt <= bindTimeout
}

// refuseUnbindable refuses the queued forwards that accept only a replica which is not there.
func (c *Core) refuseUnbindable() {
	for _, f := range slices.Clone(c.forwards) {
		if !f.binding.Only || f.plan != nil {
			continue
		}
		if p, shouldWait := c.boundPipeline(f); p == nil && !shouldWait {
			c.refuse(&NoReplicaError{f.binding.Node}, func(o *forward, _ call) bool { return o == f })
		}
	}
}

// isAvoided reports whether unbound forwards should prefer any other pipeline to an on-demand replica,
// because it is reserved or has just failed.
func (c *Core) isAvoided(p *plan) bool {
	return p.OnDemand && (c.now < p.avoidUntil || slices.ContainsFunc(p.inFlight, func(f *forward) bool { return f != nil && f.binding.Only }))
}

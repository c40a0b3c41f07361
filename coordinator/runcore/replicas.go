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

// measurementWindow is the number of a pipeline's latest measurements that give its speed.
const measurementWindow = 6

// measurementNoise is the ratio up to which two speeds count as equal. A forward should not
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
	avoidUntil int       // tick until which unbound forwards avoid it
	costs      []float64 // of its latest Measured events, oldest first
	measuredAt int       // Core.measurements at its latest measurement
	busySince  int       // tick at which it began its oldest forward in flight
	lastRun    *run      // of its latest answer
	lastTicks  int       // for which it was busy with that answer
	// wasOvertaken means that a backup has finished first since that answer. Its speed is then unknown, so
	// its forwards get their backups without delay.
	wasOvertaken bool
	// warmUpAttempts counts the attempts that were overtaken before its first answer.
	warmUpAttempts int
}

// retire removes a pipeline that has left its plan, and requeues its forwards.
func (c *Core) retire(e Retire) {
	if p := c.findPipeline(e.Epoch, e.Pipeline); p != nil {
		c.requeueAll(p)
		c.removePlans(func(o *plan) bool { return o == p })
	}
}

// measure records a pipeline's speed.
func (c *Core) measure(e Measured) {
	p := c.findPipeline(e.Epoch, e.Pipeline)
	if p == nil || e.Cost <= 0 {
		return
	}
	costs := append(c.recentCosts(p), e.Cost)
	c.measurements++
	p.costs, p.measuredAt = costs[max(0, len(costs)-measurementWindow):], c.measurements
}

// findPipeline returns a pipeline by its number, or nil.
func (c *Core) findPipeline(epoch uint64, pipeline int) *plan {
	for _, p := range c.plans {
		if p.Epoch == epoch && p.Pipeline == pipeline {
			return p
		}
	}
	return nil
}

// recentCosts returns a pipeline's measurements, unless it is nil or they have expired.
func (c *Core) recentCosts(p *plan) []float64 {
	if p == nil || c.measurements-p.measuredAt > measurementLife {
		return nil
	}
	return p.costs
}

// Cost returns the expected Measured.Cost of a pipeline's next forward, or 0 if it has fewer than two
// recent measurements.
func (c *Core) Cost(epoch uint64, pipeline int) float64 {
	return c.cost(c.findPipeline(epoch, pipeline))
}

// cost is a trimmed mean, so that one slow forward, such as the first, does not count.
func (c *Core) cost(p *plan) float64 {
	costs, sum := c.recentCosts(p), 0.0
	if len(costs) < 2 {
		return 0
	}
	for _, cost := range costs {
		sum += cost
	}
	return (sum - slices.Max(costs)) / float64(len(costs)-1)
}

// firstCandidate returns the first usable pipeline that is not an on-demand replica, or nil.
func (c *Core) firstCandidate() *plan {
	if i := slices.IndexFunc(c.candidates, func(p *plan) bool { return !p.OnDemand }); i >= 0 {
		return c.candidates[i]
	}
	return nil
}

// interval returns Plan.Every. That of an on-demand replica follows its measured speed relative to the
// first pipeline. Until both are measured, it does not count as the faster one. A wrong forecast would
// otherwise leave the first pipeline without work, and so without a measurement.
func (c *Core) interval(p *plan) float64 {
	forecast, first := float64(max(p.Every, 1)), c.firstCandidate()
	if !p.OnDemand || first == nil {
		return forecast
	}
	unit := c.interval(first)
	ratio := max(1, forecast/unit)
	if own, base := c.cost(p), c.cost(first); own > 0 && base > 0 {
		ratio = own / base
	}
	if max(ratio, 1/ratio) <= measurementNoise {
		return unit
	}
	return ratio * unit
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

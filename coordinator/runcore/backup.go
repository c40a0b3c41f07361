// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package runcore

import "slices"

// A backup is a second attempt of a forward that is overdue on an on-demand replica (a hedged request).
// It runs on an idle pipeline of the same numerics class. The first output answers the forward, and the
// other attempt is cancelled.
//
// An idle pipeline waits for a replica only while the run has a lead: time that replicas have saved it.
// A run with independent forwards therefore ends no later than on the first pipeline alone.

// minBackupDelay is the number of ticks for which a replica computes before a run's lead counts. Ticks
// cannot measure shorter forwards.
const minBackupDelay = 2

// overdueMargin is how late a forward may be without a backup, as a fraction of the backup's time.
const overdueMargin = 0.25

// maxWarmUpAttempts is the number of overtaken attempts that do not count as a new replica's speed. Its first
// forwards also compile the graph, and a replica that seems slow gets no forward that could correct that.
const maxWarmUpAttempts = 4

// startBackups starts a backup on each idle pipeline that has an overdue forward to help with.
func (c *Core) startBackups() {
	for _, idle := range c.candidates {
		if idle.OtherClass || idle.Branches > 0 || idle.degradedClass != "" || !idle.isUp() || idle.hasInFlight() || c.isAvoided(idle) {
			continue
		}
		for _, f := range slices.Backward(c.forwards) { // a replica would finish its newest forward last
			if c.needsBackup(f, idle) {
				f.backup, f.hadBackup = &forward{Forward: f.Forward, run: f.run, original: f}, true
				c.startAttempt(f.backup, idle, idle.freeSlot())
				break
			}
		}
	}
}

// needsBackup reports whether an idle pipeline should repeat a forward.
func (c *Core) needsBackup(f *forward, idle *plan) bool {
	p := f.plan
	if p == nil || !p.OnDemand || f.hadBackup || f.binding.Node != "" || f.cache != "" {
		return false
	}
	if p.Epoch != idle.Epoch || p.Class != idle.Class || !c.canTake(idle, f) {
		return false
	}
	hasNoLead := f.run.isParallel && f.run.lead <= 0 && c.now-p.busySince >= minBackupDelay
	return hasNoLead && !idle.OnDemand || c.isOverdue(f, idle)
}

// isOverdue reports whether a forward takes longer than expected. The expected time is derived from an
// idle pipeline's latest forward, which must belong to the same run.
func (c *Core) isOverdue(f *forward, idle *plan) bool {
	p := f.plan
	limit := float64(idle.lastTicks+1) * (max(1, c.interval(p)/c.interval(idle)) + overdueMargin)
	return idle.lastRun == f.run && (p.wasOvertaken || float64(c.now-p.busySince) > limit)
}

// spendLeads subtracts a tick from the lead of each run that has a forward in flight.
func (c *Core) spendLeads() {
	for _, r := range c.runs {
		if slices.ContainsFunc(c.forwards, func(f *forward) bool { return f.run == r && f.plan != nil }) {
			r.lead--
		}
	}
}

// ticksOnFirst estimates how long the first pipeline would have taken for a pipeline's latest answer.
func (c *Core) ticksOnFirst(p *plan) int {
	first := c.firstCandidate()
	if first == nil || first == p {
		return p.lastTicks
	}
	ticks := int(float64(p.lastTicks) * c.interval(first) / c.interval(p))
	if first.lastRun == p.lastRun {
		return min(ticks, first.lastTicks)
	}
	return ticks
}

// adoptBackup cancels the attempt that a finished backup has overtaken, and returns the forward with
// the backup's attempt in its place.
func (c *Core) adoptBackup(b *forward) *forward {
	f, slow, fast := b.original, b.original.plan, b.plan
	f.backup, slow.wasOvertaken = nil, true
	c.requeue(f)
	isWarmingUp := slow.lastRun == nil && slow.warmUpAttempts < maxWarmUpAttempts
	// The cancelled attempt has no measurement. Its time so far counts as one if that is longer than expected.
	ratio := float64(c.now-slow.busySince+1) / float64(max(c.now-fast.busySince, 1))
	if isWarmingUp {
		slow.warmUpAttempts++
	} else if costs := fast.costs; len(costs) > 0 && !slow.hasInFlight() && ratio > c.interval(slow)/c.interval(fast) {
		c.measure(Measured{slow.Epoch, slow.Pipeline, ratio * costs[len(costs)-1]})
	}
	f.plan, f.attempt, f.class, f.missingParts, f.unfinished = fast, b.attempt, b.class, nil, nil
	f.attempts++
	fast.inFlight[b.attempt.Slot] = f
	return f
}

// cancelBackup cancels a forward's backup, if it has one.
func (c *Core) cancelBackup(f *forward) {
	if f.backup != nil {
		c.requeue(f.backup)
	}
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package runcore

import "slices"

// A backup is a second attempt of a forward that is overdue on an on-demand replica (a hedged request).
// It runs on an idle pipeline of the same numerics class. The first output answers the forward, and the
// other attempt is cancelled. A slow replica therefore delays a run by a fraction of one forward at most.

// overdueMargin is how late a forward may be without a backup, as a fraction of the backup's time.
const overdueMargin = 0.25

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

// needsBackup reports whether an idle pipeline should repeat a forward. The expected time is derived
// from that pipeline's latest forward, which must belong to the same run.
func (c *Core) needsBackup(f *forward, idle *plan) bool {
	p := f.plan
	if p == nil || !p.OnDemand || f.hadBackup || f.binding.Node != "" || idle.lastRun != f.run {
		return false
	}
	if p.Epoch != idle.Epoch || p.Class != idle.Class || !c.canTake(idle, f) {
		return false
	}
	interval := func(p *plan) float64 { return c.slowdown(p) * float64(max(p.Every, 1)) }
	limit := float64(idle.lastTicks+1) * (max(1, interval(p)/interval(idle)) + overdueMargin)
	return p.wasOvertaken || float64(c.now-p.busySince) > limit
}

// adoptBackup cancels the attempt that a finished backup has overtaken, and returns the forward with
// the backup's attempt in its place.
func (c *Core) adoptBackup(b *forward) *forward {
	f, slow, fast := b.original, b.original.plan, b.plan
	f.backup, slow.wasOvertaken = nil, true
	c.requeue(f)
	if !slow.hasInFlight() { // The cancelled attempt has no measurement, so its time so far counts as one.
		ratio := float64(c.now-slow.busySince) / float64(c.now-fast.busySince+1)
		c.measure(Measured{slow.Epoch, slow.Pipeline, ratio * fast.lastCost * float64(max(fast.Every, 1))})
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

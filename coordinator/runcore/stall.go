// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package runcore

import "slices"

const stallReason = "holds a forward and does not compute"

// recordProgress restarts the stall timeout of a forward's attempt.
func (c *Core) recordProgress(f *forward) { f.lastProgress, f.isStalled = c.now, false }

// handleProgress restarts the stall timeout of the forwards that still need an advancing stage. Those
// that have passed it do not count, so that it cannot hide a later stage that hangs.
func (c *Core) handleProgress(p *plan, l *link, e Progress) {
	l.isIdle = e.IsIdle
	for _, f := range p.inFlight {
		if f != nil && e.HasAdvanced && slices.Contains(f.unfinished, l) {
			c.recordProgress(f)
		}
	}
}

// handleReceiving restarts the stall timeout of all forwards on a pipeline. One of them is sending
// its output, and the outputs of the others wait for the same connection.
func (c *Core) handleReceiving(e Receiving) {
	for _, p := range c.plans {
		for _, f := range p.inFlight {
			if f != nil && p.Epoch == e.Epoch && p.Pipeline == e.Pipeline {
				c.recordProgress(f)
			}
		}
	}
}

// checkStalls reports a stage that answers pings while a forward makes no progress. The timeout doubles
// with each stall of the forward, up to a factor of 64. The forward keeps running until it can move,
// because one long operation looks the same, and a restart in place would only repeat it.
func (c *Core) checkStalls(p *plan) {
	silent := slices.ContainsFunc(p.links, func(l *link) bool { return l.ping != 0 && c.now-l.pingedAt > pingInterval })
	for _, f := range p.inFlight {
		if f == nil || p.Patience == 0 {
			continue
		}
		if silent {
			f.lastProgress = c.now // an unresponsive node may have made progress
		}
		hasTimedOut := c.now-f.lastProgress > p.Patience<<min(f.stalls, 6)
		if hasTimedOut {
			f.stalls, f.lastProgress, f.isStalled = f.stalls+1, c.now, true
		}
		if !f.isStalled {
			continue
		}
		blocking := f.blockingLinks()
		isComputing := len(f.unfinished) > 0 && !slices.ContainsFunc(blocking, func(l *link) bool { return l.isIdle })
		continues := (isComputing || !hasTimedOut) && !c.canMove(f)
		if !continues {
			for _, l := range blocking {
				l.state, l.since = down, c.now
			}
			c.requeueAll(p)
		}
		for _, l := range blocking {
			if hasTimedOut || !continues {
				c.reportSuspect(l, Blame{Why: stallReason, Continues: continues})
			}
		}
	}
}

// canMove reports whether another working pipeline can take a forward in flight.
func (c *Core) canMove(f *forward) bool {
	return slices.ContainsFunc(c.plans, func(p *plan) bool {
		isAllowed := p.Epoch > f.plan.Epoch || p.Epoch == f.plan.Epoch && !f.binding.Only
		return isAllowed && p.isUp() && !p.isStalled() && !p.OtherClass && c.canTake(p, f)
	})
}

func (p *plan) isStalled() bool {
	return slices.ContainsFunc(p.inFlight, func(f *forward) bool { return f != nil && f.isStalled })
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package members

import (
	"errors"
	"time"

	"github.com/distorch/distorch/internal/base/backoff"
)

// successesToHalve is the number of good forwards with a member after which its backoff is halved.
const successesToHalve = 8

// quarantine records why a member is excluded from forwards, and until when.
type quarantine struct {
	until  time.Time
	length time.Duration
	good   int // forwards with it since
	why    error
	by     int         // the follower that could not reach it; 0 if it failed itself
	former *quarantine // the record before that report; may be nil
}

// errSlowLink is the reason for excluding members that slow the group down.
var errSlowLink = errors.New("the member or its link is too slow: the leader is faster alone")

// quarantineFailed quarantines a member that failed. The caller holds mu.
func (g *Group) quarantineFailed(member int, why error) {
	g.withdrawReports(member)
	g.quarantine(member, 0, why)
}

// withdrawReports lifts the quarantines that a member's reports caused, after that member has
// failed itself. The caller holds mu.
func (g *Group) withdrawReports(by int) {
	for member, a := range g.quarantined {
		switch {
		case a.by != by:
		case a.former == nil:
			delete(g.quarantined, member)
		default:
			g.quarantined[member] = a.former
		}
	}
}

// quarantine excludes a member, with exponential backoff. The caller holds mu.
func (g *Group) quarantine(member, by int, why error) {
	if g.needsAll {
		return // no other member can replace it
	}
	a := &quarantine{length: backoff.First, why: why, by: by}
	if old := g.quarantined[member]; old != nil {
		a.length = backoff.Next(old.length)
		old.former = nil // one step back is kept
		a.former = old
	}
	a.until = time.Now().Add(a.length)
	g.quarantined[member] = a
}

// reconnected shortens a member's exclusion after its broken session has been restored, because the
// outage that caused the exclusion is over. A slow link stays slow. It needs mu.
func (g *Group) reconnected(member int) {
	a := g.quarantined[member]
	if a == nil || errors.Is(a.why, errSlowLink) {
		return
	}
	if soon := time.Now().Add(backoff.Probation(a.length)); soon.Before(a.until) {
		a.until = soon
	}
}

// judgeFollowers quarantines the followers of a forward if the leader is faster alone.
// A forward that lost time does not count as a success. The caller holds mu.
func (g *Group) judgeFollowers(followers []target, seconds, waited float64) {
	isIdentical := g.batchInvariant || g.plan.Stages[g.imm.Stage].Alike
	if isIdentical {
		g.balancer.recordDoubt(seconds, waited)
	}
	isSlow := g.balancer.isSlowerThanAlone(seconds, isIdentical)
	if isSlow {
		g.server.log.Warn("the leader is faster alone, so the other members pause", "deployment", g.plan.Deployment, "seconds", seconds)
	}
	for _, o := range followers {
		if isSlow {
			g.quarantineFailed(o.member, errSlowLink)
		} else if g.balancer.slow+g.balancer.losing == 0 {
			g.recordSuccess(o.member)
		}
	}
}

// recordSuccess counts a successful forward with a member. The caller holds mu.
func (g *Group) recordSuccess(member int) {
	a := g.quarantined[member]
	if a == nil {
		return
	}
	if a.good++; a.good < successesToHalve {
		return
	}
	if a.length, a.good = a.length/2, 0; a.length < backoff.First {
		delete(g.quarantined, member)
	}
}

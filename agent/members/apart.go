// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package members

import (
	"errors"
	"time"

	"github.com/distorch/distorch/internal/backoff"
)

// goodAgain is the number of good forwards with a member after which its backoff is halved.
const goodAgain = 8

// apart is why a member is done without, and until when.
type apart struct {
	until  time.Time
	length time.Duration
	good   int // forwards with it since
	why    error
	by     int    // the further member that did not reach it; 0: it failed by itself
	former *apart // what stood before that one said so; may be nil
}

// errSlowLink is why members are done without that would have to wait for each other.
var errSlowLink = errors.New("it, or the way to it, is too slow: the first member is faster alone")

// without does without a member that failed. It needs mu.
func (g *Group) without(member int, why error) {
	g.pardon(member)
	g.setApart(member, 0, why)
}

// pardon takes those back that a member did not reach which has failed itself: the fault was
// at its end. It needs mu.
func (g *Group) pardon(by int) {
	for member, a := range g.apart {
		switch {
		case a.by != by:
		case a.former == nil:
			delete(g.apart, member)
		default:
			g.apart[member] = a.former
		}
	}
}

// setApart does without a member for a while, longer each time. It needs mu.
func (g *Group) setApart(member, by int, why error) {
	if g.tensorParallel {
		return // nobody else has its weights
	}
	a := &apart{length: backoff.First, why: why, by: by}
	if old := g.apart[member]; old != nil {
		a.length = backoff.Next(old.length)
		old.former = nil // one step back is kept
		a.former = old
	}
	a.until = time.Now().Add(a.length)
	g.apart[member] = a
}

// reconnected shortens a member's exclusion after its broken session has been restored, because the
// outage that caused the exclusion is over. A slow link stays slow. It needs mu.
func (g *Group) reconnected(member int) {
	a := g.apart[member]
	if a == nil || errors.Is(a.why, errSlowLink) {
		return
	}
	if soon := time.Now().Add(backoff.Probation(a.length)); soon.Before(a.until) {
		a.until = soon
	}
}

// with notes a good forward with a member. It needs mu.
func (g *Group) with(member int) {
	a := g.apart[member]
	if a == nil {
		return
	}
	if a.good++; a.good < goodAgain {
		return
	}
	if a.length, a.good = a.length/2, 0; a.length < backoff.First {
		delete(g.apart, member)
	}
}

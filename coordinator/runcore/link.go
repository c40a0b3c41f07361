// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package runcore

import (
	"math"
	"slices"
)

// What links wait for, in ticks.
const (
	pingEvery = 5
	silence   = 16  // without an answer to a ping: nobody is there
	retry     = 16  // from a failed attach to the next
	maxAttach = 120 // for a stage that is alive, but has to reach the next one first
	apart     = 4   // so far are two signs of life that count
	deaf      = 10  // without a sign of life from anybody: the endpoint may be cut off itself
)

const hangs = "holds a forward and does not compute"

type state int

const (
	none state = iota
	attaching
	up
	down // until the next attach
)

// link is the newest session with one member of one stage.
type link struct {
	Link
	member   Member
	state    state
	since    int    // the attach, or the failure
	met      bool   // an attach has ended, well or not
	asked    int    // the newest ping
	signs    int    // of life until then, from all nodes
	ping     uint64 // without an answer; 0: none
	apart    uint64 // the ping beside a session that is silent; 0: it is not
	asides   int    // when that was sent
	answered bool   // that one
	missed   Link   // the session of the peer that this node did not reach
	missedAt uint64 // if the peer answers a later ping, it lives
}

// link finds what an event is about; nil for a session that was replaced.
func (c *Core) link(of Link) (*plan, *link) {
	for _, p := range c.plans {
		if p.Epoch != of.Epoch {
			continue
		}
		for _, l := range p.links {
			if l.Link == of && l.state != none {
				return p, l
			}
		}
	}
	return nil, nil
}

func (c *Core) attach(l *link) {
	l.Session, l.state, l.since, l.apart = c.next(), attaching, c.now, 0
	c.do(Attach{l.Link, l.member.Incarnation})
	c.pings(l)
}

func (c *Core) pings(l *link) {
	l.ping, l.asked, l.signs = c.next(), c.now, c.signs
	c.do(Ping{l.Link, l.ping, l.state == attaching})
}

// doubt asks a node whose session is silent in another way. Nothing is given up before
// that has no answer either, or the node lives and its session does not.
func (c *Core) doubt(p *plan, l *link) {
	switch past := c.now - l.asides; {
	case l.apart == 0:
		l.apart, l.asides, l.answered = c.next(), c.now, false
		c.do(Ping{l.Link, l.apart, true})
	case l.answered && past > pingEvery:
		c.lost(p, l)
	case past > silence:
		l.state = down
		c.ground(p)
		c.ended(l, Silent, "does not answer")
	}
}

// watch does what is due on a link.
func (c *Core) watch(p *plan, l *link) {
	silent := l.ping != 0 && c.now-l.asked > silence
	switch past := c.now - l.since; {
	case l.state == down && past >= retry:
		c.attach(l)
	case l.state == down:
	case l.state == up && silent:
		c.doubt(p, l)
	case l.state == attaching && silent:
		c.ended(l, Silent, "does not answer")
	case l.state == attaching && past > maxAttach:
		c.ended(l, Silent, "does not let the endpoint attach")
	case l.ping == 0 && c.now-l.asked >= pingEvery:
		c.pings(l)
	}
}

func (c *Core) attached(l *link, e Attached) {
	switch {
	case l.state != attaching:
	case e.Incarnation != l.member.Incarnation:
		c.ended(l, Restarted, "was restarted")
	default:
		l.state, l.missed, l.met = up, Link{}, true
		l.ping, l.asked = 0, c.now
		c.sign()
	}
}

func (c *Core) pong(l *link, number uint64) {
	c.sign()
	switch number {
	case l.ping:
		l.ping, l.apart = 0, 0
	case l.apart:
		l.answered = true
	}
	if l.state != up {
		return
	}
	for _, p := range c.plans {
		for _, o := range p.links {
			if o.missed == l.Link && number > o.missedAt {
				o.missed = Link{}
				c.reportSuspect(o, Blame{Peer: l.Node, Why: "cannot reach node " + l.member.Name})
			}
		}
	}
}

func (c *Core) down(p *plan, l *link, e Down) {
	switch {
	case l.state == up && e.Cause == Unready: // told to leave: asking again at once is of no use
		l.state, l.since = down, c.now
		c.ground(p)
	case l.state == up:
		c.lost(p, l)
	case l.state != attaching:
	case e.Peer != "":
		c.miss(p, l, e.Peer)
	default:
		c.ended(l, e.Cause, e.Why)
	}
}

// lost ends a link that was up; what flies on its plan waits again. Nobody is
// blamed before the next attach has failed too.
func (c *Core) lost(p *plan, l *link) {
	l.state = down
	c.ground(p)
	c.attach(l)
}

// broken is a node whose device does not compute.
func (c *Core) broken(p *plan, l *link, why string) {
	l.state, l.since = down, c.now
	c.ground(p)
	c.reportSuspect(l, Blame{Why: why})
}

// ended takes an attach that came to nothing.
func (c *Core) ended(l *link, cause Cause, why string) {
	l.state, l.since, l.met = down, c.now, true
	if cause == Unready {
		c.why = "node " + l.member.Name + ": " + why
		return
	}
	c.reportSuspect(l, Blame{Why: why, Silent: true, Alone: cause == Silent && c.alone(l)})
}

// sign notes that somebody is heard.
func (c *Core) sign() {
	if c.heard = c.now; c.now-c.counted >= apart {
		c.signs, c.counted = c.signs+1, c.now
	}
}

// alone says that nobody else was heard all the time that a silent node had.
func (c *Core) alone(l *link) bool { return c.deaf > l.asked || c.signs < l.signs+2 }

// miss takes an attach that failed as the node did not reach a peer. If that
// happens twice, and the peer then shows in the same session that it lives, the
// pair is blamed.
func (c *Core) miss(p *plan, l *link, peer string) {
	l.state, l.since, l.met = down, c.now-retry+pingEvery, true // the proof needs the next attach
	for _, o := range p.links {
		if o.Node == peer && o.Stage == l.Stage+1 && o.state == up && o.Session < l.Session { // it was up all the time
			if l.missedAt = c.count; l.missed != o.Link {
				l.missed, l.missedAt = o.Link, math.MaxUint64 // once is no proof
			}
		}
	}
}

// blame is for one incarnation: placement may use the next.
func (c *Core) reportSuspect(l *link, b Blame) {
	c.why = "node " + l.member.Name + " " + b.Why
	b.Epoch, b.Pipeline, b.Node, b.Incarnation = l.Epoch, l.Pipeline, l.Node, l.member.Incarnation
	c.do(b)
}

// hanging finds a stage that holds a forward too long while its node is alive. A
// slow one has longer each time, so that it comes to an end where nothing else can
// be had.
func (c *Core) hanging(p *plan) {
	silent := slices.ContainsFunc(p.links, func(l *link) bool { return l.ping != 0 && c.now-l.asked > pingEvery })
	for _, f := range p.flights {
		if f != nil && silent {
			f.moved = c.now // it may have, unheard
		}
		if f == nil || p.Patience == 0 || c.now-f.moved <= p.Patience<<min(f.hung, 6) {
			continue
		}
		f.hung++
		for _, l := range f.holders() {
			if l.state == up {
				c.broken(p, l, hangs)
			}
		}
		return // nothing flies there any more
	}
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package runcore

import "math"

// Intervals and timeouts of links, in ticks.
const (
	pingInterval     = 5
	pingTimeout      = 16  // for the answer to a ping or a probe
	attachRetryDelay = 16  // from a failed attach to the next one
	attachTimeout    = 120 // for a stage that answers probes, but must first reach the next stage
	heartbeatSpacing = 4   // minimum time between two heartbeats that are counted
	isolationTimeout = 10  // without a heartbeat from any node, the endpoint may be partitioned
)

type state int

const (
	detached state = iota
	attaching
	up
	down // until the next attach
)

// link is the state of the latest session with one member of one stage.
type link struct {
	Link
	member        Member
	state         state
	since         int    // tick at which the attach began or the link went down
	tried         bool   // an attach has ended or exceeded attachGrace; detach clears this if the link was up
	pingedAt      int    // tick of the latest ping
	beatsAtPing   int    // Core.beats at that tick
	ping          uint64 // number of the unanswered ping, or 0
	probe         uint64 // number of the probe sent because the session is unresponsive, or 0
	probedAt      int    // tick of that probe
	probeAnswered bool   // the node answered that probe
	isIdle        bool   // see Progress
	missedPeer    Link   // session of the peer that this node could not reach
	missedAfter   uint64 // the peer is alive if it answers a ping with a higher number
}

// findLink returns a link and its pipeline, or nil if the session was replaced or detached.
func (c *Core) findLink(of Link) (*plan, *link) {
	for _, p := range c.plans {
		if p.Epoch != of.Epoch {
			continue
		}
		for _, l := range p.links {
			if l.Link == of && l.state != detached {
				return p, l
			}
		}
	}
	return nil, nil
}

func (c *Core) attach(l *link) {
	l.Session, l.state, l.since, l.probe = c.nextID(), attaching, c.now, 0
	c.emit(Attach{l.Link, l.member.Incarnation})
	c.sendPing(l)
}

func (c *Core) sendPing(l *link) {
	l.ping, l.pingedAt, l.beatsAtPing = c.nextID(), c.now, c.beats
	c.emit(Ping{l.Link, l.ping, l.state == attaching})
}

// probeUnresponsive probes a node outside its unresponsive session. If the node answers, only the
// session is broken and is reopened. Otherwise the node is reported. In both cases the forwards in
// flight are retried.
func (c *Core) probeUnresponsive(p *plan, l *link) {
	switch past := c.now - l.probedAt; {
	case l.probe == 0:
		l.probe, l.probedAt, l.probeAnswered = c.nextID(), c.now, false
		c.emit(Ping{l.Link, l.probe, true})
	case l.probeAnswered && past > pingInterval:
		c.reconnect(p, l)
	case past > pingTimeout:
		l.state = down
		c.requeueAll(p)
		c.failLink(l, Silent, "does not answer")
	}
}

// checkLink sends the pings and applies the timeouts that are due on a link.
func (c *Core) checkLink(p *plan, l *link) {
	silent := l.ping != 0 && c.now-l.pingedAt > pingTimeout
	switch past := c.now - l.since; {
	case l.state == down && past >= attachRetryDelay:
		c.attach(l)
	case l.state == down:
	case l.state == up && silent:
		c.probeUnresponsive(p, l)
	case l.state == attaching && silent:
		c.failLink(l, Silent, "does not answer")
	case l.state == attaching && past > attachTimeout:
		c.failLink(l, Silent, "does not let the endpoint attach")
	case l.ping == 0 && c.now-l.pingedAt >= pingInterval:
		c.sendPing(l)
	}
}

func (c *Core) handleAttached(l *link, e Attached) {
	switch {
	case l.state != attaching:
	case e.Incarnation != l.member.Incarnation:
		c.failLink(l, Restarted, "was restarted")
	default:
		l.state, l.missedPeer, l.tried = up, Link{}, true
		l.ping, l.pingedAt, l.isIdle = 0, c.now, false
		c.recordHeartbeat()
	}
}

func (c *Core) handlePong(l *link, number uint64) {
	c.recordHeartbeat()
	switch number {
	case l.ping:
		l.ping, l.probe = 0, 0
	case l.probe:
		l.probeAnswered = true
	}
	if l.state != up {
		return
	}
	for _, p := range c.plans {
		for _, o := range p.links {
			if o.missedPeer == l.Link && number > o.missedAfter {
				o.missedPeer = Link{}
				c.reportSuspect(o, Blame{Peer: l.Node, Why: "cannot reach node " + l.member.Name})
			}
		}
	}
}

func (c *Core) handleDown(p *plan, l *link, e Down) {
	switch {
	case l.state == up && e.Cause == Unready: // the stage ended the session, so an immediate attach would fail
		l.state, l.since = down, c.now
		c.requeueAll(p)
	case l.state == up:
		c.reconnect(p, l)
	case l.state != attaching:
	case e.Peer != "":
		c.handleUnreachablePeer(p, l, e.Peer)
	default:
		c.failLink(l, e.Cause, e.Why)
	}
}

// reconnect handles the loss of a link that was up. It requeues the pipeline's forwards and
// attaches again. The node is reported only if that attach fails too.
func (c *Core) reconnect(p *plan, l *link) {
	l.state = down
	c.requeueAll(p)
	c.attach(l)
}

// failLink marks a link as down after a failed attach or probe. It reports the node unless the
// cause is Unready.
func (c *Core) failLink(l *link, cause Cause, why string) {
	l.state, l.since, l.tried = down, c.now, true
	if cause == Unready {
		c.noPlanReason = "node " + l.member.Name + ": " + why
		return
	}
	c.reportSuspect(l, Blame{Why: why, Silent: true, Alone: cause == Silent && c.isAlone(l)})
}

// recordHeartbeat records that some node has answered.
func (c *Core) recordHeartbeat() {
	if c.lastHeard = c.now; c.now-c.lastCounted >= heartbeatSpacing {
		c.beats, c.lastCounted = c.beats+1, c.now
	}
}

// isAlone reports whether the other nodes were also silent at some point since the link's
// last ping, or sent fewer than two heartbeats.
func (c *Core) isAlone(l *link) bool { return c.isolatedAt > l.pingedAt || c.beats < l.beatsAtPing+2 }

// handleUnreachablePeer handles an attach that failed because the node could not reach a peer. If
// this happens twice and the peer then answers a ping on the same session, handlePong reports the
// pair.
func (c *Core) handleUnreachablePeer(p *plan, l *link, peer string) {
	l.state, l.since, l.tried = down, c.now-attachRetryDelay+pingInterval, true // attach again soon, to confirm
	for _, o := range p.links {
		if o.Node == peer && o.Stage == l.Stage+1 && o.state == up && o.Session < l.Session { // the peer was up during the whole attach
			if l.missedAfter = c.lastID; l.missedPeer != o.Link {
				l.missedPeer, l.missedAfter = o.Link, math.MaxUint64 // one failure is not enough
			}
		}
	}
}

// reportSuspect emits a Blame for the current incarnation of a link's node.
func (c *Core) reportSuspect(l *link, b Blame) {
	c.noPlanReason = "node " + l.member.Name + " " + b.Why
	b.Epoch, b.Pipeline, b.Node, b.Incarnation = l.Epoch, l.Pipeline, l.Node, l.member.Incarnation
	c.emit(b)
}

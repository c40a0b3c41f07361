// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package members

import (
	"errors"
	"fmt"
	"slices"

	"github.com/distorch/distorch/agent/stage"
)

// lostError names the member whose failure ended an attempt.
type lostError struct {
	member     int
	Node, Name string
	Err        error
}

func (e *lostError) Error() string { return fmt.Sprintf("node %s: %s", e.Name, e.Err) }
func (e *lostError) Unwrap() error { return e.Err }

// lost is the error for a member.
func (g *Group) lost(member int, why error) *lostError {
	m := g.members()[member]
	return &lostError{member, m.Node, m.NodeName, why}
}

// followersOn returns the followers on a node.
func (g *Group) followersOn(node string) (out []int) {
	for _, p := range g.peers {
		if p.at.Node == node {
			out = append(out, p.member)
		}
	}
	return out
}

// lose ends the attempt for lack of a member.
func (t *attempt) lose(member int, why error) { t.fail(t.group.lost(member, why)) }

// handleFault fails the attempt after a follower reported an error. If the follower could not
// reach a third node, that node's members are quarantined. Otherwise the follower is. The caller
// holds Group.mu.
func (t *attempt) handleFault(member int, culprit string, why error) {
	g := t.group
	others := slices.DeleteFunc(g.followersOn(culprit), func(m int) bool { return m == member })
	if len(others) == 0 || culprit == g.members()[0].Node {
		g.quarantineFailed(member, why)
		t.lose(member, g.linkError(member, culprit, why))
		return
	}
	for _, m := range others {
		g.quarantine(m, member, why)
	}
	t.lose(others[0], g.linkError(member, culprit, why))
}

// tooSlow quarantines members whose rows take longer to arrive than the leader would need to
// compute them. It picks the unresponsive members if there are any, and otherwise all.
func (t *attempt) tooSlow(others []target) error {
	g := t.group
	var slow []int
	why := errUnresponsive
	g.change(func() {
		for _, o := range others {
			if g.peers[o.member-1].missedBeats > maxMissedHeartbeats/2 {
				slow = append(slow, o.member)
			}
		}
		if len(slow) == 0 {
			why = errSlowLink
			for _, o := range others {
				slow = append(slow, o.member)
			}
		}
		for _, m := range slow {
			g.quarantineFailed(m, why)
		}
	})
	return g.lost(slow[0], why)
}

var errUnresponsive = errors.New("it is unresponsive; it is frozen or its link is down")

// unreached quarantines the members on a node that the leader cannot reach.
func (t *attempt) unreached(u *UnreachedError) error {
	lost := t.group.followersOn(u.Node)
	if len(lost) == 0 {
		return u
	}
	t.group.change(func() {
		for _, m := range lost {
			t.group.quarantineFailed(m, u.Err)
		}
	})
	why := u.Err
	if t.group.needsAll {
		why = t.group.linkError(0, u.Node, errors.New(u.reason()))
	}
	return t.group.lost(lost[0], why)
}

// disconnected returns the members of the last forward whose sessions have ended since, except
// those that were freed on purpose.
func (g *Group) disconnected() (out []*lostError) {
	g.mu.Lock()
	defer g.mu.Unlock()
	for _, p := range g.peers {
		if g.last != nil && g.last.parts[p.member].Len() > 0 && p.tried && p.why != nil && !errors.Is(p.why, errClosing) {
			out = append(out, g.lost(p.member, p.why))
		}
	}
	return out
}

// missing returns the failures to report: one for each node, and none for members that took part
// in the end.
func (d *partition) missing(lost []*lostError) (out []stage.Lost) {
	for _, l := range lost {
		if d.parts[l.member].Len() == 0 && !slices.ContainsFunc(out, func(o stage.Lost) bool { return o.Node == l.Node }) {
			out = append(out, stage.Lost{Node: l.Node, Why: l.Err.Error()})
		}
	}
	return out
}

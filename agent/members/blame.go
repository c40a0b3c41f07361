// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package members

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/agent/stage"
)

// lostError says which member an attempt was lost with.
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

// on are the further members on a node, which are reached by one address.
func (g *Group) on(node string) (out []int) {
	for _, p := range g.peers {
		if p.at.Node == node {
			out = append(out, p.member)
		}
	}
	return out
}

// lose ends the attempt for lack of a member.
func (t *attempt) lose(member int, why error) { t.fail(t.group.lost(member, why)) }

// blame ends the attempt for what a member says. It is done without that one for a while or,
// where it did not reach another node, without that, unless the first member is there. It
// needs Group.mu.
func (t *attempt) blame(member int, culprit string, why error) {
	g := t.group
	others := slices.DeleteFunc(g.on(culprit), func(m int) bool { return m == member })
	if len(others) == 0 || culprit == g.members()[0].Node {
		g.without(member, why)
		t.lose(member, g.parted(member, culprit, why))
		return
	}
	for _, m := range others {
		g.setApart(m, member, why)
	}
	t.lose(others[0], g.parted(member, culprit, why))
}

// tooSlow is the loss of members whose rows take longer than this one would take to compute
// them. Where some are falling silent the others only wait for these; else it is all.
func (t *attempt) tooSlow(others []target) error {
	g := t.group
	var slow []int
	why := errSilent
	g.change(func() {
		for _, o := range others {
			if g.peers[o.member-1].quiet > silent/2 {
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
			g.without(m, why)
		}
	})
	return g.lost(slow[0], why)
}

var errSilent = errors.New("it has fallen silent; it is frozen or its link is cut")

// unreached is the loss of the members on a node that this one does not reach.
func (t *attempt) unreached(u *UnreachedError) error {
	lost := t.group.on(u.Node)
	if len(lost) == 0 {
		return u
	}
	t.group.change(func() {
		for _, m := range lost {
			t.group.without(m, u.Err)
		}
	})
	why := u.Err
	if t.group.tensorParallel {
		why = t.group.parted(0, u.Node, errors.New(u.reason()))
	}
	return t.group.lost(lost[0], why)
}

// left are the members whose sessions have ended since they had a part in the last forward, but
// for those that were freed on purpose.
func (g *Group) left() (out []*lostError) {
	g.mu.Lock()
	defer g.mu.Unlock()
	for _, p := range g.peers {
		if g.last != nil && g.last.parts[p.member].Len() > 0 && p.tried && p.why != nil && !strings.Contains(p.why.Error(), errClosing.Error()) {
			out = append(out, g.lost(p.member, p.why))
		}
	}
	return out
}

// missing are the losses of a forward to tell of: each node once, and no member that had its
// part in the end.
func (d *deal) missing(lost []*lostError) (out []stage.Lost) {
	for _, l := range lost {
		if d.parts[l.member].Len() == 0 && !slices.ContainsFunc(out, func(o stage.Lost) bool { return o.Node == l.Node }) {
			out = append(out, stage.Lost{Node: l.Node, Why: l.Err.Error()})
		}
	}
	return out
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package opinion evaluates indirect probes. From the answers of other cluster members, it decides whether an
// unreachable node is down.
//
// The coordinator imports it to decide on a quarantine, and gossip imports it for the types of its answers. It
// is pure: it has no network, clock or state.
package opinion

// Word is what one member says when it is asked whether it reaches a node.
type Word struct {
	Of      string // id of who says it
	Reaches bool
	Silent  bool // it gave no answer in time, or does not know the node
}

// Case is a node that somebody cannot reach.
type Case struct {
	// By is the id of who says so first: a coordinator whose endpoint or gossip lost the
	// node, or a node that cannot write to it.
	By string
	// Refused says that the node's own machine answered: nobody listens there.
	Refused bool
	// Words are those of everybody who was asked, one each. That of By says whether it
	// reaches the node by now.
	Words []Word
}

// Verdict is what a case comes to.
type Verdict int

// The verdicts.
const (
	// Gone: nobody reaches the node, or nobody else can say. It is left out.
	Gone Verdict = iota
	// Alive: who blamed it reaches it again. Nothing is to be done.
	Alive
	// Apart: others reach the node. It is only not to work beside who blamed it.
	Apart
	// CutOff: nobody answers who blamed the node, so that its word says nothing of
	// others. They are left alone; ask again.
	CutOff
)

func (v Verdict) String() string {
	return [...]string{"gone", "alive", "apart", "cut off"}[v]
}

// Judge weighs what was said. One who reaches the node outweighs all who do not: a
// machine that is busy answers some in time and others late.
func Judge(c Case) Verdict {
	reached, answered, silent := false, false, false
	for _, w := range c.Words {
		switch {
		case w.Silent:
			silent = silent || w.Of != c.By
		case w.Reaches && w.Of == c.By:
			return Alive
		case w.Reaches:
			reached = true
		case w.Of != c.By:
			answered = true
		}
	}
	switch {
	case reached:
		return Apart
	case c.Refused, answered, !silent:
		return Gone
	}
	return CutOff
}

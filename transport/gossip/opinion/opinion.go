// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package opinion evaluates indirect probes. From the answers of other cluster members, it decides whether an
// unreachable node is down.
//
// The coordinator imports it to decide on a quarantine, and gossip imports it for the types of its answers. It
// is pure: it has no network, clock or state.
package opinion

// Word is the result of one member's probe of a node.
type Word struct {
	Of      string // id of the member that probed
	Reaches bool
	Silent  bool // the member did not reply in time, or does not know the node
}

// Case is a report that a node is unreachable, with the results of the probes.
type Case struct {
	// By is the id of the reporter: a coordinator whose endpoint or gossip lost the node, or a node that
	// cannot write to it.
	By string
	// Refused means that the node's machine refused the connection, so no process listens on the port.
	Refused bool
	// Words has one result for each member that was asked. The reporter's own result shows whether it reaches
	// the node now.
	Words []Word
}

// Verdict is the decision on a Case.
type Verdict int

// The verdicts.
const (
	// Gone means that no member reaches the node, or that there is no other member to ask. The node is quarantined.
	Gone Verdict = iota
	// Alive means that the reporter reaches the node again. No action is needed.
	Alive
	// Apart means that other members reach the node, so only its link to the reporter is broken.
	Apart
	// CutOff means that no member replies, so the reporter itself may be partitioned. The node is not
	// quarantined, and the caller should ask again.
	CutOff
)

// Judge decides a case. One successful probe outweighs all failed ones, because a busy machine answers some
// probes in time and others late.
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

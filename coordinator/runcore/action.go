// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package runcore

// Action is an instruction that Step returns for package endpoint to perform.
type Action interface{ action() }

// Actions on links.
type (
	// Attach opens a session with a stage. It replaces the link's previous session.
	Attach struct {
		Link        Link
		Incarnation string
	}
	// Detach ends a session.
	Detach struct{ Link Link }
	// Ping requests a heartbeat on the session. If Apart is set, it probes the node with a separate
	// call instead, because the session is still attaching or is unresponsive.
	Ping struct {
		Link   Link
		Number uint64
		Apart  bool
	}
)

// Actions on attempts.
type (
	// Write sends a forward's inputs to one member of the first stage. Each member gets a Write.
	Write struct {
		Link    Link
		Attempt Attempt
		Forward Forward
		// IsBackup means that another attempt of the forward is still in flight, and overdue.
		IsBackup bool
	}
	// Drop cancels an attempt at one member of a stage.
	Drop struct {
		Link    Link
		Attempt Attempt
	}
)

// Actions for callers.
type (
	// Answer returns the output to a call. Take the output before the next action, which may reuse the
	// slot.
	Answer struct {
		Call    uint64
		Attempt Attempt
		Tries   int    // number of attempts of the forward
		Class   string // numerics class that the run began with; the client sends it with later forwards
	}
	// Refuse ends a call with an error of this package.
	Refuse struct {
		Call uint64
		Err  error
	}
)

// Blame reports a suspected failure of a node, or of its connection to Peer if that is set.
type Blame struct {
	Epoch       uint64
	Pipeline    int
	Node        string
	Incarnation string // placement may still use the node's next incarnation
	Peer        string
	Why         string
	// Silent means that the node did not answer. It is healthy as soon as it answers again.
	Silent bool
	// Alone means that no other node answered either. The endpoint itself may be partitioned, so an
	// indirect probe must confirm the failure.
	Alone bool
	// Continues means that the node has stalled, but keeps its forwards until they can move.
	Continues bool
}

func (Attach) action() {}
func (Detach) action() {}
func (Ping) action()   {}
func (Write) action()  {}
func (Drop) action()   {}
func (Answer) action() {}
func (Refuse) action() {}
func (Blame) action()  {}

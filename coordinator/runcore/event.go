// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package runcore

// Event is an input of Step.
type Event interface{ event() }

// Events from the clock and from placement. Plan is also one.
type (
	// Tick means that the endpoint has run for another 50 ms (by default). A suspended process gets no
	// ticks. A tick must be delivered after all events that arrived before it.
	Tick struct{}
	// NoPlan reports why the deployment has no running plan.
	NoPlan struct {
		Why   string
		Never bool // no node has enough memory: runs that have not begun are refused
	}
	// Retire reports that an on-demand replica has left its plan. A later one may get its number.
	Retire struct {
		Epoch    uint64
		Pipeline int
	}
	// Loading names the nodes of the newest plan's pipelines that have not loaded yet.
	Loading struct{ Nodes []string }
	// Measured reports how long a pipeline was busy with a forward. Cost is in any unit that makes
	// forwards of different sizes comparable.
	Measured struct {
		Epoch    uint64
		Pipeline int
		Cost     float64
	}
)

// Events of clients.
type (
	// Ask requests a forward on behalf of a caller.
	Ask struct {
		Call    uint64 // identifies the call, which ends exactly once
		Ticks   int    // time until the call's deadline
		Forward Forward
		Needs   Needs
		Binding Binding
		// Cache identifies the cache of a causal model that the forward uses, or is empty. Unbound forwards
		// of one cache stay on one pipeline.
		Cache string
		// Class is the numerics class of the run's first answer, if the client knows it.
		Class string
		// Epoch is the newest epoch that the caller has seen. The forward is not refused for something that
		// an older plan lacks.
		Epoch uint64
	}
	// Cancel ends a call without an Answer or a Refuse.
	Cancel struct{ Call uint64 }
	// Hold keeps the stages attached until the run ends, even while it has no forwards.
	Hold struct{ Run string }
	// End ends a run and its calls. The stages are detached when the last run ends.
	End struct{ Run string }
)

// Events of links. Events of a replaced session are ignored.
type (
	// Attached reports that the stage accepts forwards on this session.
	Attached struct {
		Link        Link
		Incarnation string
	}
	// Pong answers a ping. Any heartbeat received after the ping counts as its answer.
	Pong struct {
		Link   Link
		Number uint64
	}
	// Progress describes a stage since its previous heartbeat.
	Progress struct {
		Link        Link
		HasAdvanced bool // it has computed, or received bytes of an input
		IsIdle      bool // it has no work, so a retry discards none
	}
	// Down reports that a session has ended or could not be opened.
	Down struct {
		Link  Link
		Cause Cause
		Peer  string // the node that the stage could not reach, if that was the cause
		Why   string
	}
)

// Cause is the reason why a session ended.
type Cause int

// Causes.
const (
	Silent    Cause = iota // the node is unreachable, or the connection broke
	Refused                // its host answers, but no process listens there
	Restarted              // another process answers
	Unready                // the node is healthy, but does not let this endpoint drive the stage
)

// Events of attempts. Events of an attempt that has ended are ignored.
type (
	// Arrived reports that a member's part of the output is in the endpoint's memory.
	Arrived struct {
		Node    string
		Attempt Attempt
	}
	// Receiving reports that more bytes of an output have arrived from a pipeline.
	Receiving struct {
		Epoch    uint64
		Pipeline int
	}
	// Done reports that a member has computed its part.
	Done struct {
		Link    Link
		Attempt Attempt
		Class   string // numerics class of the attempt, if it differs from the plan's
	}
	// Unreached reports that a stage could not reach a peer, or that the endpoint could not reach the
	// first stage.
	Unreached struct {
		Link    Link
		Attempt Attempt
	}
	// Failed reports an error that affects only this forward.
	Failed struct {
		Link    Link
		Attempt Attempt
		Why     string
		// IsRefusal means that an on-demand replica does not accept the forward's graph. The forward goes
		// to another pipeline, and this does not count as a failure.
		IsRefusal bool
	}
)

func (Plan) event()      {}
func (Tick) event()      {}
func (NoPlan) event()    {}
func (Retire) event()    {}
func (Loading) event()   {}
func (Measured) event()  {}
func (Ask) event()       {}
func (Cancel) event()    {}
func (Hold) event()      {}
func (End) event()       {}
func (Attached) event()  {}
func (Pong) event()      {}
func (Progress) event()  {}
func (Down) event()      {}
func (Arrived) event()   {}
func (Receiving) event() {}
func (Done) event()      {}
func (Unreached) event() {}
func (Failed) event()    {}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package health

import "time"

// Kind is the cause of a quarantine.
type Kind string

// The kinds of quarantine.
const (
	Unreachable Kind = "unreachable" // the node does not answer, or answers and does not compute
	Link        Kind = "link"        // the node does not reach a peer
	Copy        Kind = "copy"        // the node could not copy a model or LoRA from any peer
	Load        Kind = "load"        // the node could not load or keep its stage of a deployment
	Donor       Kind = "donor"       // the node could not keep blocks for another node's stage
)

// Key identifies a quarantine. Subject is empty for Unreachable, the peer's id for Link, the
// file's id for Copy, and the deployment's id for Load and Donor.
type Key struct{ Node, Subject string }

// Record is a quarantine.
type Record struct {
	Key
	Kind            Kind
	Incarnation     string
	PeerIncarnation string // of a Link; empty matches any
	Reason          string
	Duration        time.Duration
	// Probation is how long the node must answer, or how often the link is probed, for the
	// quarantine to be lifted early. 0 means that no probe lifts it.
	Probation time.Duration
	Revision  int64 // in the store; 0 before it is written
}

// Event is an input of the detector.
type Event interface{ event() }

// Cluster is the current state of the cluster. It replaces the previous one.
type Cluster struct {
	Nodes       map[string]string // incarnations of the registered nodes, by id
	LostDevices map[string]int    // by node id
	Records     map[Key]Record
	Links       [][2]string // sender and receiver, for the pairs of nodes that exchange activations
}

// Report is a complaint about a node, or about its link to a peer.
type Report struct {
	Node, Peer string
	// Incarnation is set if the reporter is sure. Without it the report is a suspicion, which
	// probes must confirm.
	Incarnation string
	Reason      string
	Silent      bool // the node did not answer, so an answer shows that it has recovered
	Alone       bool // no other node answered the reporter, which may be partitioned itself
}

// Failure is an error that an agent reported for a plan. Kind is Copy, Load or Donor.
type Failure struct {
	Key
	Kind        Kind
	Incarnation string
	Attempt     string // identifies the plan, so that a failure that is seen twice counts once
	Reason      string
}

// Result is the outcome of a Probe.
type Result struct {
	Probe   uint64
	Outcome Outcome
	Reason  string // why it failed
}

// Outcome classifies a Result.
type Outcome int

// The outcomes of a probe.
const (
	Passed Outcome = iota
	Failed
	Inconclusive
)

// Written is the outcome of a Quarantine action.
type Written struct {
	Key
	OK bool
}

// Tick makes the detector probe the quarantined nodes and links. Send one every TickInterval.
type Tick struct{}

func (Cluster) event() {}
func (Report) event()  {}
func (Failure) event() {}
func (Result) event()  {}
func (Written) event() {}
func (Tick) event()    {}

// Action is an output of the detector.
type Action interface{ action() }

// ProbeKind says what a Probe tests.
type ProbeKind string

// The kinds of probe.
const (
	// ProbeNode passes if Node answers.
	ProbeNode ProbeKind = "node"
	// ProbeOthers passes if a node other than Node answers, or if there is no other node.
	ProbeOthers ProbeKind = "others"
	// ProbeIndirect passes if other members rule out that this coordinator is partitioned.
	ProbeIndirect ProbeKind = "indirect"
	// ProbeLink passes if Node reaches Peer. It fails only if both answer the coordinator.
	ProbeLink ProbeKind = "link"
	// ProbeReportedLink is ProbeLink for a link that was seen to fail. It asks Node first,
	// because measuring takes long where an old connection hangs.
	ProbeReportedLink ProbeKind = "reported-link"
)

// Probe asks for a test. Answer it with a Result.
type Probe struct {
	ID         uint64
	Kind       ProbeKind
	Node, Peer string
	Recovery   *Key // the quarantine that the probe may lift; nil while a report is investigated
}

// Quarantine asks to write a record that expires after its Duration. Answer it with Written,
// after the Cluster that contains the record.
type Quarantine struct{ Record }

// Lift asks to remove a record.
type Lift struct{ Record }

func (Probe) action()      {}
func (Quarantine) action() {}
func (Lift) action()       {}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package runcore

// Member is one of the processes that compute a stage.
type Member struct {
	Node        string // node id
	Name        string // node name, for messages
	Incarnation string // changes whenever the process restarts
}

// Plan describes one pipeline of stages. A deployment may have several at a time, each with its own
// Plan and the same epoch. As an event, it reports that all its stages have loaded. Epochs only
// increase: a deployment that is created again gets a new Core.
type Plan struct {
	Epoch    uint64
	Pipeline int
	Stages   [][]Member // members of each stage
	Slots    int        // maximum number of forwards in flight
	Class    string     // numerics class: equal classes give bit-identical output
	Room     Needs      // upper limits for a forward's needs
	// Patience is the stall timeout in ticks: how long a stage may hold a forward without progress.
	// 0 disables the timeout.
	Patience int
	// Takes is the latency of one forward, and Every is the interval between the results of consecutive
	// forwards. All pipelines of an epoch must use the same unit.
	Takes, Every int
	// Branches is the number of pipelines if their numerics differ. Each branch of a run is then pinned
	// to one pipeline. 0 means that branches are not pinned.
	Branches int
	// OnDemand marks a replica that may leave within the epoch. If OtherClass is set too, its numerics
	// class is not that of the first pipeline, and it takes only the forwards that are bound to it.
	OnDemand, OtherClass bool
}

// Needs are a forward's requirements, by name: its size in the model's dimensions, and 1 for each
// LoRA that must be loaded.
type Needs map[string]int64

// unmetNeed returns the alphabetically first need that the plan does not meet, or "".
func (p *Plan) unmetNeed(n Needs) string {
	lacks := ""
	for what, much := range n {
		if much > p.Room[what] && (lacks == "" || what < lacks) {
			lacks = what
		}
	}
	return lacks
}

// Link identifies one session of the endpoint with one member of one stage of one plan.
type Link struct {
	Epoch    uint64
	Pipeline int
	Stage    int // index within the pipeline
	Node     string
	Session  uint64
}

// Attempt identifies one execution of a forward on one pipeline. The forward's frames carry it. The
// sequence number of a slot only increases.
type Attempt struct {
	Epoch    uint64
	Pipeline int
	Slot     int
	Sequence uint64
}

// Forward identifies everything that an output depends on, and the numerics that it may have. Equal
// values have equal outputs.
type Forward struct {
	Run          string // CLIENT/NAME
	Step, Branch uint32
	Inputs       string // digest of inputs, conditioning, sizes and strengths
	Exact        bool   // accept only the numerics class that the run began with
}

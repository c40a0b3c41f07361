// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package runcore

// Member is one process that shares a stage.
type Member struct {
	Node        string // its id
	Name        string // as people call it
	Incarnation string // one life of the process
}

// Plan says where a deployment runs: a pipeline of stages, of which a deployment may
// have several at a time, each with a Plan of its own and the same epoch. As an event:
// all its stages have loaded. The number of a plan only rises; a deployment that is made
// again has a Core of its own.
type Plan struct {
	Epoch    uint64
	Pipeline int
	Stages   [][]Member // who shares each stage
	Slots    int        // forwards in flight
	Class    string     // of its numerics: equal classes compute equal bits
	Room     Needs      // the most that a forward may need
	// Patience is how many ticks a stage may have a forward, the wait for those
	// before it included. One that holds it longer hangs. 0 is no bound.
	Patience int
	// Takes is how long a forward takes here, and Every how much later the next one is
	// done, in any unit that all pipelines of an epoch have in common.
	Takes, Every int
	// Branches is how many pipelines there are, where each of them computes other bits
	// and so has a branch of each run to itself. 0: a forward flies on any.
	Branches int
}

// Needs are what a forward asks of a plan, by name: its size in the words of the
// model, and 1 for each LoRA that must be loaded.
type Needs map[string]int64

// lacks is the first need that the plan has no room for; empty: it takes the forward.
func (p *Plan) lacks(n Needs) string {
	lacks := ""
	for what, much := range n {
		if much > p.Room[what] && (lacks == "" || what < lacks) {
			lacks = what
		}
	}
	return lacks
}

// Link is one session of the endpoint with one member of one stage of one plan.
type Link struct {
	Epoch    uint64
	Pipeline int
	Stage    int // of the pipeline
	Node     string
	Session  uint64
}

// Attempt is one flight of a forward on one plan: what its frames carry. The
// sequence of a slot only rises.
type Attempt struct {
	Epoch    uint64
	Pipeline int
	Slot     int
	Sequence uint64
}

// Forward is all that one output depends on, and which numerics it may have.
// Equal ones have equal outputs.
type Forward struct {
	Run          string // CLIENT/NAME
	Step, Branch uint32
	Inputs       string // digest of inputs, conditioning, sizes and strengths
	Exact        bool   // only with the numerics that the run began with
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/internal/planner"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/report"
)

// StageForecast is what one stage will take.
type StageForecast struct {
	Compute, Expand, Hop, Load float64 // seconds; Hop goes to the next stage, the last one's to the endpoint
	PeakBytes                  uint64
	Correction                 float64 // Compute and Expand are the model's times this
	Calibration                string  // the device's rates that they rest on
	HostPeakBytes              uint64  // of RAM, beside a device that does not compute in it
	KeptBytes                  uint64  // beside PeakBytes, as long as nobody else needs them
	Stream, Stall              float64 // seconds of a forward's copies, and what compute does not hide of them
	// While the other model of a pair has the device: what is kept of the device, what
	// is taken of RAM beside it, and the seconds until the stage can compute again.
	Idle, HostIdle uint64
	Switch         float64
	LoadBytes      uint64 // of the file, that the node has not loaded yet; Load is for these
	// RAMCopyBytes is the RAM that a copy of the weights on the GPU takes; 0: not a GPU with its own memory.
	RAMCopyBytes uint64
}

// Tier is where a range of a stage's blocks rests, if not on the device that
// computes.
type Tier struct {
	First, Blocks int // over all runs
	Kind          placement.TierKind
	Device        string // of a donor device
	// Of the node whose RAM it is.
	Node, Name, Address, Incarnation string
	Compressed                       bool
	Bytes                            uint64 // at rest
}

// Seat is what one device has of a stage, alone or as a member.
type Seat struct {
	Node, Name, Device, Address, Incarnation string
	Stored                                   bool // weights rest as in the file and are expanded into staging slots
	Slots                                    int
	Tiers                                    []Tier // in order of their blocks
	Ring                                     int    // staging slots for blocks that rest elsewhere
	Kernels                                  string // fused kernels, as kernels.Parse reads them; equal for all members of a stage
	Forecast                                 StageForecast
}

// Stage is a contiguous range of blocks on one node.
type Stage struct {
	Seat
	Pipeline      int // of the plan's, from 0
	First, Blocks int // over all runs
	Head, Tail    bool
	Storage       string // of weights at rest: "" as the file has it, "fp8" by choice
	Compute       string // "int8": layers of int8 codes are multiplied as integers
	Class         string
	Aside         bool // its weights are in RAM while the other model of a pair has the device
	RAMCopy       bool // its agent keeps a copy of the weights in RAM, so that an eviction transfers nothing
	// The devices that share each of its blocks, the stage's own first; none where it is alone.
	Members         []Member
	Split, Exchange string // what they share, and what they give each other for that
	HeadGroups      int    // in which heads are dealt out, where those are exchanged
	KV              string // int8: members give each other K and V in 8 bits
	Ranks           []Rank // devices of its node that share its weights, its own first; none where it is alone, or of an island
	// ReportedAs is the Observed.Deployment of an on-demand replica that shares its node with other stages of the plan.
	ReportedAs string
	Sums       bool // these add parts of sums

	// Retained is the most bytes of weights that stay on the GPU while the plan is evicted. Placement
	// counts that memory as free.
	Retained uint64
	// Uncopied is the part of Forecast.RAMCopyBytes for which the stage has no RAM.
	Uncopied uint64
}

// Forecast of one step.
type Forecast = report.Forecast

// Unused is a node that the plan leaves out.
type Unused struct{ Node, ID, Reason string } // Node is its name

// Loss is what happens when a node of the plan dies.
type Loss struct{ Node, ID, Consequence string } // Node is its name

// Certificate says how good the plan is within the cost model.
type Certificate struct {
	Optimal         bool
	LowerBound, Gap float64
}

// Barred is a node that an earlier plan of the same deployment used and that
// is not used now: it left, or it failed and is quarantined.
type Barred struct {
	Node, Name string
	Failed     bool
	Message    string
	Revision   int64
	Device     string // failed: the one at fault; the node's others may be used
	Donor      bool   // failed: with blocks of another node's stage; it may run stages
	File       string // failed: with the model's file as it was
	Lifted     bool   // failed: its quarantine has ended, so the next plan may use it; not stored
}

// Plan is where a deployment runs. A plan without stages says why in
// Infeasible.
type Plan struct {
	Deployment, DeploymentID string
	Epoch, Generation        uint64
	Model, ModelName         string
	DType                    string
	Workload                 Workload
	Stages                   []Stage
	Forecast                 Forecast
	Unused                   []Unused
	IfLost                   []Loss
	Certificate              Certificate
	Numerics                 string
	InputDigest              string
	Infeasible               string
	Barred                   []Barred
	LoRAs                    []LoRA
	Fit                      string   // strict: agents move no block to a slower tier
	Notes                    []string // for people
	Content                  string   // of the model's file; empty: not known when it was placed
	Objective                string   // as placement.ParseObjective reads it
	KV                       string   // as its spec has it
	Graph                    string   // digest of the model's graph, without LoRAs
	Pair                     string   // as its spec has it
	ByTurns                  bool     // it has no memory of its own where the other model of the pair is
	Cause                    string   // why it took the place of the one before; empty: by a person's wish
	Shared                   string   // why tokens are shared, for people

	// AwaitsTrials is set if a pending trial could have changed the kernels. PlanReturn then decides
	// whether the deployment gets another plan.
	AwaitsTrials bool

	Precision kernels.Precision // empty if its spec has neither a precision nor forced kernels
	// Kernels holds the deployment's kernels by the numerics class of a device without them. Later
	// plans of the deployment add entries, and never change one.
	Kernels map[string]string

	Speedup *planner.Speedup // over the best single node; nil if it is not known
	// ComfyUIAlone is the forecast for ComfyUI without distorch. It is nil if no node has a GPU.
	ComfyUIAlone *report.ComfyUIAlone
	// ComfyUIForwards has the seconds of one forward in ComfyUI alone, by the name of the node on whose machine it runs.
	// 0 means that the model does not fit there. Nodes without a GPU have no entry.
	ComfyUIForwards map[string]float64

	Eviction *Eviction // set if the model cache is the reason that there are no stages
	Resumes  uint64    // epoch of the plan evicted to RAM that has the same stages; 0: none
	// PrefersReplicas is a copy of Spec.PrefersReplicas.
	PrefersReplicas bool
	// Replicas are the on-demand replicas. Their stages are not in Stages.
	Replicas []Replica
	// Former is the plan that the deployment had before a failure or a drain; nil if none moved it.
	Former *Plan
	// Recorded is nil if the plan runs its model's hand-written graph.
	Recorded *Recorded
}

// of says whether the plan answers this very spec.
func (p *Plan) of(s *Spec) bool {
	return p.DeploymentID == s.ID && p.Generation == s.Generation
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner"
	"github.com/distorch/distorch/placement/report"
)

// StageForecast is the predicted time and memory of one stage.
type StageForecast struct {
	Compute, Expand, Hop, Load float64 // seconds; Hop is the transfer to the next stage or the endpoint
	PeakBytes                  uint64
	Correction                 float64 // the correction factor that Compute and Expand include
	Calibration                string  // identifies the device's rates that the forecast is based on
	HostPeakBytes              uint64  // host RAM, for a device that does not compute in RAM
	KeptBytes                  uint64  // the step cache, in addition to PeakBytes while memory is free
	Stream, Stall              float64 // seconds of prefetching per forward, and the part that compute does not hide
	// While the other model of a pair uses the device, the stage keeps Idle bytes on the device and HostIdle
	// bytes in RAM. Switch is the seconds until it can compute again.
	Idle, HostIdle uint64
	Switch         float64
	LoadBytes      uint64 // bytes of the file that the node has yet to load; Load is the time for them
	// RAMCopyBytes is the RAM that a copy of the weights on the GPU takes; 0: not a GPU with its own memory.
	RAMCopyBytes uint64
}

// Tier is the place where a range of a stage's blocks is offloaded.
type Tier struct {
	First, Blocks int // counted over all runs
	Kind          placement.TierKind
	Device        string // the donor device, for placement.TierDonor
	// The donor node, for placement.TierRemote.
	Node, Name, Address, Incarnation string
	Compressed                       bool
	Bytes                            uint64 // stored in the tier
}

// Seat is the assignment of one device to a stage, alone or as a member.
type Seat struct {
	Node, Name, Device, Address, Incarnation string
	Stored                                   bool // weights are kept in the file's format, and dequantised into Slots staging buffers
	Slots                                    int
	Tiers                                    []Tier // in order of their blocks
	Ring                                     int    // staging buffers for offloaded blocks
	Kernels                                  string // fused kernels, as kernels.Parse reads them; equal for all members of a stage
	Forecast                                 StageForecast
}

// Stage is a contiguous range of blocks on one node.
type Stage struct {
	Seat
	Pipeline      int // index of its pipeline in the plan
	First, Blocks int // counted over all runs
	Head, Tail    bool
	Storage       string // format of the stored weights: "" as in the file, or "fp8"
	Compute       string // "int8": int8 layers are multiplied in integer arithmetic
	Class         string
	Aside         bool // its weights wait in RAM while the other model of a pair uses the device
	RAMCopy       bool // its agent keeps a copy of the weights in RAM, so that an eviction transfers nothing
	// Members are the devices that compute each block together, the stage's own first. It is empty if the
	// stage is on one device.
	Members         []Member
	Split, Exchange string // the members' kind of parallelism, and the data that they exchange
	HeadGroups      int    // number of groups into which the heads are divided, for an exchange by heads
	KV              string // "int8": members exchange K and V in 8 bits
	Ranks           []Rank // tensor-parallel devices within its node, its own first; empty for one device or an island
	// ReportedAs is the Observed.Deployment of an on-demand replica on a node with several GPUs.
	ReportedAs string
	Sums       bool // the ranks reduce partial sums

	// Retained is the most bytes of weights that stay on the GPU while the plan is evicted. Placement
	// counts that memory as free.
	Retained uint64
	// Uncopied is the part of Forecast.RAMCopyBytes for which the stage has no RAM.
	Uncopied uint64
}

// Forecast is the predicted timing of one step.
type Forecast = report.Forecast

// Unused is a node that the plan leaves out.
type Unused struct{ Node, ID, Reason string } // Node is its name

// Loss describes the consequence of losing one node of the plan.
type Loss struct{ Node, ID, Consequence string } // Node is its name

// Certificate states how far the plan is from the optimum of the cost model.
type Certificate struct {
	Optimal         bool
	LowerBound, Gap float64
}

// Barred is a node that a deployment's plan excludes, because it left, or failed and is quarantined.
type Barred struct {
	Node, Name string
	Failed     bool
	Message    string
	Revision   int64
	Device     string // if Failed: the device at fault; the node's other devices may be used
	Donor      bool   // if Failed: it failed only as a donor, and may still run stages
	File       string // if Failed: the version of the model's file that failed, as in Holder.File
	Lifted     bool   // if Failed: its quarantine has ended, so the next plan may use it; not stored
}

// Plan assigns a deployment's blocks to devices. A plan without stages has the reason in Infeasible.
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
	Paused                   bool   // it is infeasible only because nodes are paused
	LacksRAM                 string // NODE/DEVICE, if it is infeasible only because the node's other GPUs use the RAM
	PlannerFailed            bool   // Infeasible describes a panic, not a lack of memory
	Barred                   []Barred
	LoRAs                    []LoRA
	Fit                      string   // strict: agents move no block to a slower tier
	Notes                    []string // for users
	Content                  string   // hash of the model's file; empty: unknown when it was placed
	Objective                string   // as placement.ParseObjective reads it
	KV                       string   // copied from the spec
	StateBits                int      // copied from the spec
	Causal                   bool     // copied from the spec
	Graph                    string   // digest of the model's graph, without LoRAs and coded state
	Pair                     string   // copied from the spec
	ByTurns                  bool     // it takes turns with the other model of its pair in the same device memory
	Cause                    string   // why it replaced the previous plan; empty: at a user's request
	Shared                   string   // why it uses sequence parallelism, for users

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
	// Replicas are the on-demand replicas. Their stages are not in Stages. They stay loaded while the plan is
	// evicted to RAM.
	Replicas []Replica
	// Former is the plan that the deployment had before a failure or a drain; nil if none moved it.
	Former *Plan
	// Recorded is nil if the plan runs its model's hand-written graph.
	Recorded *Recorded
}

// isForSpec reports whether the plan was made for this deployment and this generation of its spec.
func (p *Plan) isForSpec(s *Spec) bool {
	return p.DeploymentID == s.ID && p.Generation == s.Generation
}

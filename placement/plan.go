// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import (
	"fmt"
	"slices"
)

// Plan is the solver's result: the stages of one deployment and their forecast.
type Plan struct {
	Label             string      `json:"label"` // "deployment flux"
	Objective         string      `json:"objective"`
	Weights           Bytes       `json:"weight_bytes"` // size of the whole model in its stored format
	Stages            []Stage     `json:"stages"`       // of all pipelines, in order
	Pipelines         []Pipeline  `json:"pipelines"`
	StepSeconds       float64     `json:"step_seconds"` // value of the objective, such as S for latency
	Parts             Parts       `json:"parts"`        // breakdown of StepSeconds
	Band              Band        `json:"band"`         // range of StepSeconds
	Bands             PartBands   `json:"bands"`        // ranges of Parts and LoadSeconds
	Pair              Pair        `json:"pair"`         // forecast for a step with guidance
	LoadSeconds       float64     `json:"load_seconds"` // until the slowest stage has read its weights; 0 if a rate is unknown
	Certificate       Certificate `json:"certificate"`
	Single            Single      `json:"single_host"` // the best plan on one node
	Unused            []Unused    `json:"unused,omitempty"`
	IfLost            []Loss      `json:"if_lost,omitempty"`
	Notes             []string    `json:"notes,omitempty"`
	InputDigest       string      `json:"input_digest"`      // see [Problem.Digest]
	Forced            bool        `json:"forced,omitempty"`  // pins or an allocation dictated the stages
	ManuallyAllocated bool        `json:"by_hand,omitempty"` // an allocation dictated the stages
	SplitsRestricted  bool        `json:"-"`                 // constraints ruled out some ways to split the model

	StateBits int `json:"state_bits,omitempty"` // of a model with a [CodedState]
}

// Pipeline is one whole copy of the model, divided into stages. It is a plan's only pipeline, a replica, or one
// branch of a guidance pair.
type Pipeline struct {
	First       int     `json:"first_stage"` // index into Plan.Stages
	Stages      int     `json:"stages"`
	Forward     float64 `json:"forward_seconds"`    // S, the time of one forward through all stages
	Bottleneck  float64 `json:"bottleneck_seconds"` // X, the time of the busiest stage or link
	Where       string  `json:"where"`              // name of that stage or link
	Share       int     `json:"share,omitempty"`    // number of a batch's requests that it serves
	MicroBatch  int     `json:"micro_batch,omitempty"`
	StepSeconds float64 `json:"step_seconds"` // time for its part of the objective
}

// Band is the uncertainty range of a forecast, with all input errors taken in the same direction.
type Band struct {
	Low  float64 `json:"low_seconds"`
	High float64 `json:"high_seconds"`
}

// PartBands are the ranges of a forecast's parts.
type PartBands struct {
	Compute   Band `json:"compute"`
	Streaming Band `json:"streaming"`
	Hops      Band `json:"hops"`
	Waiting   Band `json:"waiting"`
	Load      Band `json:"load"`
}

// TierKind is a kind of memory in which blocks are stored: the compute device or an offload tier.
type TierKind string

// The tiers. Weights in all tiers except TierDevice are streamed in every forward.
const (
	TierDevice TierKind = "device" // the compute device
	TierDonor  TierKind = "donor"  // another device of the node
	TierRAM    TierKind = "ram"    // the node's host memory
	TierRemote TierKind = "remote" // another node's host memory
	TierDisk   TierKind = "disk"
)

// Tier is the amount of a stage's weights in one memory tier.
type Tier struct {
	Kind    TierKind `json:"tier"`
	Where   string   `json:"where"`   // device id, or the node's name for TierRemote
	Blocks  int      `json:"blocks"`  // a block counts in the tier that holds most of its bytes
	Bytes   Bytes    `json:"bytes"`   // per device of a group
	Seconds float64  `json:"seconds"` // time to stream them once; 0 for the compute device
}

// Stage is a contiguous range of blocks that one device or one group of devices runs.
type Stage struct {
	Pipeline int      `json:"pipeline"`
	Node     NodeID   `json:"node"`
	Name     string   `json:"name"` // the node's label
	Device   string   `json:"device"`
	Devices  []string `json:"devices"`          // one device or a tensor-parallel group; NODE/DEVICE on an island
	Island   []NodeID `json:"island,omitempty"` // nodes of a multi-node tensor-parallel group
	Degree   int      `json:"tensor_parallel"`  // size of the tensor-parallel group, or 1
	// Shares has the fraction of the weights on each of Devices. If it is empty, the fractions are equal.
	Shares      []float64          `json:"shares,omitempty"`
	Assignments []DeviceAssignment `json:"-"`           // Devices with their nodes, for an island that agents can run
	Class       string             `json:"class"`       // numerics class
	First       int                `json:"first_block"` // global index
	Blocks      int                `json:"blocks"`
	Runs        []int              `json:"runs"` // number of blocks of each run; the sum is Blocks
	Head        bool               `json:"head,omitempty"`
	Tail        bool               `json:"tail,omitempty"`
	Slots       int                `json:"slots"` // staging buffers for dequantisation
	Ring        int                `json:"ring"`  // staging buffers for offloaded blocks
	Tiers       []Tier             `json:"tiers"`
	// Offloaded lists the offloaded blocks. FitsWholeBlocks is false if the tiers have enough bytes for them, but cannot hold
	// them as whole blocks.
	Offloaded         []OffloadedRange `json:"-"`
	FitsWholeBlocks   bool             `json:"-"`
	Weights           Bytes            `json:"weight_bytes"`         // resident on each device, as stored
	Peak              Bytes            `json:"peak_bytes"`           // weights, staging buffers and scratch of each device, without its reserve
	PeakBand          [2]Bytes         `json:"peak_band_bytes"`      // low and high
	Available         Bytes            `json:"available_bytes"`      // allocatable memory minus the reserve
	Compute           float64          `json:"compute_seconds"`      // per forward
	DequantiseSeconds float64          `json:"streaming_seconds"`    // dequantisation per forward that compute does not hide
	Stream            float64          `json:"stream_seconds"`       // copies of offloaded weights per forward, hidden or not
	Stall             float64          `json:"stall_seconds"`        // the part of Stream that compute does not hide
	Hop               float64          `json:"hop_seconds"`          // transfer to the next stage, or from the last stage to the endpoint
	Load              float64          `json:"load_seconds"`         // 0 if the node's load rate is unknown
	Spread            float64          `json:"relative_uncertainty"` // of the compute time
	Published         bool             `json:"published,omitempty"`  // the forecast uses published rates instead of measured ones

	// Members are the devices of a sequence-parallel group, on one node or several. The first is the stage's own
	// device and the leader: it runs the head and the tail, and communicates with the endpoint and other stages.
	// Members is empty for all other stages.
	Members      []Member     `json:"members,omitempty"`
	Split        Split        `json:"split,omitempty"`    // SplitTokens if there are members
	Exchange     Exchange     `json:"exchange,omitempty"` // the members' collective
	KV           string       `json:"kv,omitempty"`       // format of K and V in the exchange: int8, or empty for unquantised
	ExchangeLink ExchangeLink `json:"wire,omitzero"`      // bandwidth that the exchange needs
}

// Parts is the breakdown of a time, in seconds.
type Parts struct {
	Compute   float64 `json:"compute"`
	Streaming float64 `json:"streaming"` // dequantisation, and stalls for offloaded weights
	Hops      float64 `json:"hops"`      // including the endpoint's hops
	Waiting   float64 `json:"waiting"`   // for a busy stage or link
}

// Total returns the sum of the parts.
func (p Parts) Total() float64 { return p.Compute + p.Streaming + p.Hops + p.Waiting }

// Pair is the forecast for a step with classifier-free guidance (CFG), which has two overlapping forwards. The
// second finishes X after the first, where X is the time of the busiest stage or link.
type Pair struct {
	StepSeconds float64 `json:"step_seconds"` // S + X
	Bottleneck  float64 `json:"bottleneck_seconds"`
	Where       string  `json:"where"`
	Parts       Parts   `json:"parts"`
}

// Certificate bounds the distance between a plan and the optimum of the cost model.
type Certificate struct {
	Optimal    bool    `json:"optimal"`
	LowerBound float64 `json:"lower_bound_seconds"`
	Gap        float64 `json:"gap"` // (step - bound) / step
}

// Single is the best plan on one node, the baseline for the speedup.
type Single struct {
	Fits        bool    `json:"fits"`
	Node        NodeID  `json:"node,omitempty"`
	Name        string  `json:"name,omitempty"`
	StepSeconds float64 `json:"step_seconds,omitempty"`
	Peak        Bytes   `json:"peak_bytes,omitempty"`
}

// Unused is a node that the plan leaves out.
type Unused struct {
	Node   NodeID `json:"node"`
	Name   string `json:"name"`
	Reason Reason `json:"reason"`
}

// Loss is the effect of losing one node of the plan.
type Loss struct {
	Node        NodeID  `json:"node"`
	Name        string  `json:"name"`
	Continues   bool    `json:"continues"`
	StepSeconds float64 `json:"step_seconds,omitempty"` // step time of the plan without the node
	Short       Bytes   `json:"short_bytes,omitempty"`  // memory that the other nodes lack
	Why         string  `json:"why,omitempty"`          // set if memory is not the cause
}

// String returns a text such as "continues at 9.8 s/it" or "stops: 5.1 GB short".
func (l Loss) String() string {
	switch {
	case l.Continues:
		return "continues at " + PerStep(l.StepSeconds)
	case l.Why != "":
		return "stops: " + l.Why
	default:
		return fmt.Sprintf("stops: %s short", l.Short)
	}
}

// SamePartition reports whether both plans put the same blocks on the same devices, in the same order and with the same
// staging slots. Changing from one to the other then moves no weights.
func (p *Plan) SamePartition(o *Plan) bool {
	if p == nil || o == nil {
		return p == o
	}
	return slices.EqualFunc(p.Stages, o.Stages, func(a, b Stage) bool {
		return a.Node == b.Node && a.Device == b.Device && a.First == b.First && slices.Equal(a.Runs, b.Runs) && a.Slots == b.Slots &&
			slices.EqualFunc(a.Members, b.Members, func(a, b Member) bool { return a.Node == b.Node && a.Device == b.Device && a.Slots == b.Slots })
	})
}

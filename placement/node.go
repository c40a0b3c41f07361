// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/numeric"
)

// NodeID identifies a node in the cluster.
type NodeID string

// Node describes one machine to the solver.
type Node struct {
	ID       NodeID
	Name     string // shown to users and accepted in pins; empty selects the id
	Devices  []Device
	Link     Link
	Load     float64 // bytes/s from disk into memory when a stage loads; 0 if not measured
	HasModel bool    // whether the checkpoint is in one of its model directories
	Rejected Reason  // set by the caller if the node cannot be used, for example because it is draining
	// HasClient is set if the client, such as ComfyUI, and the endpoint run on this node's machine. See [EndpointLinks].
	HasClient bool

	RAM             Bytes   // host memory for offloaded weights; 0 disables this tier
	PageableRAM     Bytes   // the part of RAM that exceeds the budget for pinned memory, and is used last
	Lend            Bytes   // host memory that may hold other nodes' offloaded weights
	Disk            float64 // bytes/s at which a running stage may stream from the node's disk; 0 disables this tier
	HostBus         float64 // bytes/s from host memory to all devices together; 0 if only HostToDevice is a limit
	PeerLatency     float64 // seconds of one transfer or collective between devices of this node
	Member          bool    // its devices may join sequence-parallel groups
	AllowsPerDevice bool    // each of its devices may be a group member or a pipeline by itself
	ShardRAM        Bytes   // in addition to RAM, for shards only: they need no buffers between stages
	Ranks           Ranks   // which of its devices may form a tensor-parallel group

	Host NodeID  // set if this Node stands for a single device: the id of the real node
	Bus  float64 // bytes/s between such a device and the other devices of its host
}

// Link is a node's connection to a star network: its rate and its share of the one-way delay.
type Link struct {
	BytesPerSecond float64 // +Inf for a link that costs only its latency
	Latency        float64 // seconds
	Source         Source  // origin of these values
}

// PeerLink is a measured link from one node to another. It replaces the star's estimate for that direction.
type PeerLink struct {
	From, To       NodeID
	BytesPerSecond float64
	Latency        float64 // seconds, one way
}

// GroupKind distinguishes racks from islands.
type GroupKind string

// The nodes of a rack share an uplink. The nodes of an island share a fabric that is fast enough for tensor
// parallelism.
const (
	GroupRack   GroupKind = "rack"
	GroupIsland GroupKind = "island"
)

// Group is a rack or an island. A node belongs to at most one group of each kind.
type Group struct {
	Name           string
	Kind           GroupKind
	Nodes          []NodeID
	BytesPerSecond float64 // rate of a transfer that leaves the rack, or of one device on the island's fabric
	Latency        float64 // seconds of a transfer that leaves the rack, or of one on the island's fabric
}

// DeviceKind distinguishes CPUs from GPUs.
type DeviceKind string

// The kinds of devices. A node's first CPU computes only if none of its GPUs can.
const (
	KindCPU DeviceKind = "cpu" // the processor, with the host's memory
	KindGPU DeviceKind = "gpu"
)

// Source is the origin of a rate, which determines its uncertainty.
type Source string

// The sources of rates. The zero value counts as measured.
const (
	SourceMeasured  Source = "measured"
	SourcePublished Source = "published" // from the vendor's specification or a published test
	SourceGiven     Source = "given"     // written by the user
)

// Device is one compute device and its memory.
type Device struct {
	ID                  string // "cpu", "cuda:0"
	Kind                DeviceKind
	Model               string // the vendor's name for it; different models never count as identical devices
	Allocatable         Bytes  // memory that this deployment may use, including Reserve
	Reserve             Bytes  // memory that stays free
	Rates               []Rate
	DequantiseRate      float64 // stored bytes/s that it dequantises into a staging buffer
	Memory              float64 // memory bandwidth in bytes/s
	Overlap             bool    // it can dequantise into a second staging buffer while it computes
	MultipliesQuantised bool    // it multiplies quantised weights as they are stored, and so dequantises no block

	UnifiedMemory    bool    // a GPU with unified memory, for which the host's RAM is no offload tier
	HostToDevice     float64 // bytes/s from host memory; 0 if weights cannot be streamed to it
	PageableToDevice float64 // bytes/s from Node.PageableRAM; 0 selects half of HostToDevice
	Peer             float64 // bytes/s to and from the other devices of its node; 0 if it works alone
	Class            string  // numerics class without the dtype; see [Device.NumericsClass] for the default
	Kernels          string  // its fused kernels, which Class also names; the members of a group must have equal kernels
	BatchInvariant   bool    // batch-invariant: a row's result does not depend on the number of rows; implied for native classes
	Source           Source  // origin of Rates, Memory and DequantiseRate
	Spread           float64 // relative uncertainty of the rates; 0 selects the default of Source

	// The solver ignores the following rates. The planner folds those that a model uses into Rates, Memory and
	// DequantiseRate before it calls the solver.

	// KernelRates has the rates of the device's fused kernels by role: FLOP/s for products and attention, and bytes/s
	// for norms and dequantisation, counted like Memory and DequantiseRate.
	KernelRates map[string]float64
	Dequantise  kernels.FormatRates // DequantiseRate for each kind of stored format
	ComputeInt8 float64             // FLOP/s of int8 layers without a fused kernel; 0 if unknown
}

// Rate is a device's speed for one compute dtype at one number of tokens. The entries of one dtype form a curve.
// Between two sizes, each rate is interpolated by a power law. Outside the measured range, it is constant.
type Rate struct {
	DType     DType
	Linear    float64 // FLOP/s in matrix products with weights
	Attention float64 // FLOP/s in attention
	Tokens    float64 // size of the measured forward; 0 if the rate applies to every size
}

// ReasonKind classifies why a node is not used.
type ReasonKind string

// The reasons. The solver finds those of the first group. The caller sets those of the second in [Node.Rejected].
const (
	ReasonNoFile   ReasonKind = "no-file"   // the checkpoint is not on the node
	ReasonExcluded ReasonKind = "excluded"  // a constraint excludes it
	ReasonNoDevice ReasonKind = "no-device" // it has neither a CPU nor a GPU device
	ReasonDType    ReasonKind = "dtype"     // its device has no rate for the compute dtype
	ReasonMemory   ReasonKind = "memory"    // it cannot hold a single block
	ReasonPinned   ReasonKind = "pinned"    // the pins name other nodes
	ReasonMaxNodes ReasonKind = "max-nodes" // the plan reached the limit on nodes without it
	ReasonSlower   ReasonKind = "slower"    // it would not make a step faster
	ReasonNumerics ReasonKind = "numerics"  // it lacks the numerics class that all blocks must have
	ReasonSplit    ReasonKind = "split"     // tensor parallelism is required, and it cannot join any group

	ReasonProtocol ReasonKind = "protocol"
	ReasonOps      ReasonKind = "ops"
	ReasonDraining ReasonKind = "draining"
	ReasonOffline  ReasonKind = "offline"
	ReasonRates    ReasonKind = "rates"
)

// Reason explains why a node is not used. The zero value means that the node is usable.
type Reason struct {
	Kind   ReasonKind `json:"kind"`
	Detail string     `json:"detail,omitempty"`
}

func (r Reason) String() string {
	if r.Detail == "" {
		return string(r.Kind)
	}
	return string(r.Kind) + ": " + r.Detail
}

// Label returns the name that users see: Name, or else the id.
func (n Node) Label() string {
	if n.Name != "" {
		return n.Name
	}
	return string(n.ID)
}

// cpu returns the node's first CPU device, or nil.
func (n Node) cpu() *Device {
	for i := range n.Devices {
		if n.Devices[i].Kind == KindCPU {
			return &n.Devices[i]
		}
	}
	return nil
}

// computing returns the devices that may run the model: the GPUs that have a rate for its compute dtype, sorted by
// id, or else the CPU.
func (n Node) computing(m Model) []*Device {
	var out []*Device
	for i := range n.Devices {
		d := &n.Devices[i]
		if _, ok := d.rate(m.ComputeDType, m.Tokens); ok && d.Kind == KindGPU {
			out = append(out, d)
		}
	}
	slices.SortFunc(out, func(a, b *Device) int { return compareIDs(a.ID, b.ID) })
	if d := n.cpu(); len(out) == 0 && d != nil {
		if _, ok := d.rate(m.ComputeDType, m.Tokens); ok {
			out = append(out, d)
		}
	}
	return out
}

// compareIDs orders cuda:2 before cuda:10.
func compareIDs(a, b string) int {
	return cmp.Or(cmp.Compare(len(a), len(b)), cmp.Compare(a, b))
}

func (d Device) available(c Constraints) Bytes { return d.Allocatable - max(d.Reserve, c.Reserve) }

// rate returns the speed for a compute dtype at a number of tokens, or false if the device has no rate for that
// dtype. It interpolates between two sizes by a power law.
func (d Device) rate(t DType, tokens float64) (Rate, bool) {
	if tokens <= 0 {
		tokens = math.Inf(1)
	}
	var below, above *Rate
	for i := range d.Rates {
		r := &d.Rates[i]
		switch {
		case r.DType != t:
		case r.Tokens == 0:
			return *r, true
		case r.Tokens <= tokens && (below == nil || r.Tokens > below.Tokens):
			below = r
		case r.Tokens > tokens && (above == nil || r.Tokens < above.Tokens):
			above = r
		}
	}
	switch {
	case below == nil && above == nil:
		return Rate{}, false
	case below == nil:
		return *above, true
	case above == nil || below.Tokens == tokens:
		return *below, true
	}
	part := numeric.Log(tokens/below.Tokens) / numeric.Log(above.Tokens/below.Tokens)
	mix := func(a, b float64) float64 { return a * numeric.Pow(b/a, part) }
	return Rate{DType: t, Linear: mix(below.Linear, above.Linear), Attention: mix(below.Attention, above.Attention), Tokens: tokens}, true
}

// NumericsClass returns the numerics class of the device in a compute dtype, alone or in a tensor-parallel group
// of degree devices. Devices of one class give bit-identical output.
func (d Device) NumericsClass(t DType, degree int) string {
	class := d.classFor(t)
	if class == "" {
		switch {
		case d.Kind == KindCPU:
			class = "native/1"
		case d.Model != "":
			class = "torch/" + d.Model
		default:
			class = "torch/" + d.ID
		}
	}
	class += "/" + string(t)
	if degree > 1 && !strings.HasPrefix(class, exact) {
		class += fmt.Sprintf("%s%d", rankSuffix, degree)
	}
	return class
}

// The default relative uncertainties of a rate.
const (
	spreadMeasured  = 0.10
	spreadPublished = 0.25
)

func (s Source) spread() float64 {
	if s == SourcePublished {
		return spreadPublished
	}
	return spreadMeasured
}

func (d Device) spread() float64 {
	if d.Spread > 0 {
		return d.Spread
	}
	return d.Source.spread()
}

// NodeError reports an invalid field of a [Node].
type NodeError struct {
	Node    NodeID
	Field   string
	Value   float64
	Problem string
}

func (e *NodeError) Error() string {
	if e.Field == "" {
		return fmt.Sprintf("node %q: %s", e.Node, e.Problem)
	}
	return fmt.Sprintf("node %q: %s is %g: %s", e.Node, e.Field, e.Value, e.Problem)
}

// Validate checks the range of every field. The error is a *[NodeError].
//
// To plan without an invalid node instead of failing, call Validate first and set Rejected to [ReasonRates]. The
// solver does not validate rejected nodes.
func (n Node) Validate() error {
	bad := func(field string, v float64, problem string) error {
		return &NodeError{Node: n.ID, Field: field, Value: v, Problem: problem}
	}
	rate := func(field string, v float64) error {
		if !(v >= minRate && v <= maxRate) {
			return bad(field, v, fmt.Sprintf("must be %g to %g; measure the node again", float64(minRate), float64(maxRate)))
		}
		return nil
	}
	if n.ID == "" {
		return &NodeError{Problem: "empty id"}
	}
	if !math.IsInf(n.Link.BytesPerSecond, 1) {
		if err := rate("link bytes/s", n.Link.BytesPerSecond); err != nil {
			return err
		}
	}
	if !(n.Link.Latency >= 0 && n.Link.Latency <= 60) {
		return bad("link latency", n.Link.Latency, "must be 0 to 60 s; measure the node again")
	}
	if n.Load != 0 {
		if err := rate("load bytes/s", n.Load); err != nil {
			return err
		}
	}
	if n.RAM < 0 || n.RAM > maxBytes {
		return bad("RAM bytes", float64(n.RAM), "is out of range")
	}
	if n.PageableRAM < 0 || n.PageableRAM > maxBytes {
		return bad("pageable RAM bytes", float64(n.PageableRAM), "is out of range")
	}
	if n.Lend < 0 || n.Lend > maxBytes {
		return bad("lent RAM bytes", float64(n.Lend), "is out of range")
	}
	for _, f := range []struct {
		name string
		rate float64
	}{{"disk bytes/s", n.Disk}, {"host bus bytes/s", n.HostBus}} {
		if f.rate != 0 {
			if err := rate(f.name, f.rate); err != nil {
				return err
			}
		}
	}
	if !(n.PeerLatency >= 0 && n.PeerLatency <= 60) {
		return bad("peer latency", n.PeerLatency, "must be 0 to 60 s")
	}
	seen := make(map[string]bool, len(n.Devices))
	for _, d := range n.Devices {
		if seen[d.ID] {
			return &NodeError{Node: n.ID, Problem: fmt.Sprintf("two devices have the id %s", d.ID)}
		}
		seen[d.ID] = true
		if err := d.validate(bad, rate); err != nil {
			return err
		}
	}
	return nil
}

func (d Device) validate(bad func(string, float64, string) error, rate func(string, float64) error) error {
	if d.Allocatable < 0 || d.Allocatable > maxBytes {
		return bad(d.ID+" allocatable bytes", float64(d.Allocatable), "is out of range")
	}
	if d.Reserve < 0 || d.Reserve > maxBytes {
		return bad(d.ID+" reserved bytes", float64(d.Reserve), "is out of range")
	}
	if !(d.Spread >= 0 && d.Spread <= 1) {
		return bad(d.ID+" spread", d.Spread, "must be 0 to 1")
	}
	if err := rate(d.ID+" memory bytes/s", d.Memory); err != nil {
		return err
	}
	for _, f := range []struct {
		name string
		rate float64
	}{{"expansion bytes/s", d.DequantiseRate}, {"host to device bytes/s", d.HostToDevice}, {"pageable RAM to device bytes/s", d.PageableToDevice}, {"peer bytes/s", d.Peer}} {
		if f.rate != 0 {
			if err := rate(d.ID+" "+f.name, f.rate); err != nil {
				return err
			}
		}
	}
	for _, r := range d.Rates {
		if !(r.Tokens >= 0 && r.Tokens <= maxFLOPs) {
			return bad(fmt.Sprintf("%s tokens of the %s rate", d.ID, r.DType), r.Tokens, "must be 0 or more")
		}
		if err := rate(fmt.Sprintf("%s linear FLOP/s in %s", d.ID, r.DType), r.Linear); err != nil {
			return err
		}
		if err := rate(fmt.Sprintf("%s attention FLOP/s in %s", d.ID, r.DType), r.Attention); err != nil {
			return err
		}
	}
	return nil
}

// ErrNoNodes is returned when the cluster is empty.
var ErrNoNodes = errors.New("no nodes: start an agent and join it to the cluster")

func validateNodes(nodes []Node, m Model) error {
	if len(nodes) == 0 {
		return ErrNoNodes
	}
	if len(nodes) > maxNodes {
		return &NodeError{Node: nodes[0].ID, Problem: fmt.Sprintf("one of %d nodes: placement handles at most %d", len(nodes), maxNodes)}
	}
	ids := make([]NodeID, 0, len(nodes))
	for _, n := range nodes {
		ids = append(ids, n.ID)
		if n.Rejected.Kind != "" {
			continue
		}
		if err := n.Validate(); err != nil {
			return err
		}
		if !m.expands() {
			continue
		}
		for _, d := range n.computing(m) {
			if d.DequantiseRate == 0 {
				return &NodeError{Node: n.ID, Field: d.ID + " expansion bytes/s", Problem: fmt.Sprintf("model %s expands its weights in every pass; measure the node again", m.Name)}
			}
		}
	}
	slices.Sort(ids)
	for i := 1; i < len(ids); i++ {
		if ids[i] == ids[i-1] {
			return &NodeError{Node: ids[i], Problem: "two nodes have this id"}
		}
	}
	return nil
}

// sortedNodes returns a copy that is sorted by id, so that the caller's order cannot affect the plan.
func sortedNodes(nodes []Node) []Node {
	out := slices.Clone(nodes)
	slices.SortFunc(out, func(a, b Node) int { return cmp.Compare(a.ID, b.ID) })
	return out
}

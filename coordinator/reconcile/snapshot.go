// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"cmp"
	"slices"

	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/lora"
	"github.com/distorch/distorch/model/quantised"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/placement"
)

// Snapshot holds all the state that a decision depends on. The order of its slices does not matter. Names and
// ids are unique.
type Snapshot struct {
	Nodes    []Node
	Models   []Model
	Holders  []Holder
	Specs    []Spec
	Plans    []Plan
	Nexts    []Plan // plans that are loaded beside Plans, to replace them
	Observed []Observed
	Blames   []Blame
	Coming   []Coming
	Absent   []Barred        // members of the cluster that are not registered: Node and Name only
	Flapping map[string]bool // ids of the nodes that are on hold after repeated outages
	// Draining maps a deployment's id to the ids of the drained nodes that it is leaving,
	// until it has been ready without them.
	Draining map[string][]string
	// OnPanic gets a panic in planning while its stack still exists, and returns the error for users. The
	// panic then affects only its own deployment. If OnPanic is nil, panics are not recovered.
	OnPanic func(task string, value any) error `json:"-"`
}

// Rates are a device's measured speeds for one compute dtype and one activation size. Linear and Attention
// are in FLOPs per second.
type Rates struct {
	DType       string  // such as bf16
	Elements    float64 // of an activation: tokens times hidden size
	Tokens      float64 // of that activation; 0: unknown
	Linear      float64
	Int8        float64 // as Linear, for int8 layers; 0: not measured
	Attention   float64
	Expand      float64 // dequantisation, in packed bytes per second
	Elementwise float64 // bytes per second
	Uncertainty Uncertainty
	Dequantise  kernels.FormatRates // Expand for each kind of stored format
}

// Uncertainty holds the relative uncertainty of each rate: half the distance between the 10th and the 90th
// percentile of its repetitions, divided by the median.
type Uncertainty struct{ Linear, Attention, Expand, Elementwise float64 }

// Feedback is a correction factor: the ratio of a device's measured time to the time that its rates predict,
// for forwards of one dtype and activation size.
type Feedback struct {
	DType    string
	Elements float64
	Ratio    float64
	Kernels  string // of these forwards, as in Seat.Kernels
}

// Device is a CPU or GPU of a node.
type Device struct {
	Name        string
	Kind        string // cpu, cuda, rocm, xpu, mps, sim; empty: cpu
	Unified     bool   // it computes in the node's RAM, and its memory is a part of that RAM
	Apart       bool   // it is unified, but still copies its inputs and outputs
	Simulated   bool
	Model       string // the vendor's product name
	Allocatable uint64 // bytes that distorch may use
	Overhead    uint64 // the part of Allocatable that the agent needs without any stage
	Classes     []string
	// Members lists the Classes, besides the native ones, in which it may be a sequence-parallel member.
	// Unlike lists the models whose output then differs from that of one device.
	Members     []string
	Unlike      []Unlike
	Rates       []Rates    // as measured
	Calibration string     // identifies that measurement
	Feedback    []Feedback // correction factors for the rates
	Copy        float64    // bytes per second read and written by copies in its memory; 0: not measured
	// Bytes per second from and to the node's RAM. Both are 0 for a device that computes in RAM.
	HostToDevice, DeviceToHost float64
	PageableToDevice           float64 // bytes per second from RAM that is not pinned; 0: not measured
	Peer                       float64 // bytes per second from the slowest other device of the node; 0: none
	Overlaps                   bool    // it dequantises weights concurrently with computing

	Slowdown float64 // factor by which other programs slow it down now; 0: they do not
	OtherUse string  // the code of another program's use of this GPU; empty: there is none
	// IsIntegrated marks a GPU in the processor of a node that also has a discrete GPU.
	IsIntegrated bool

	Trials map[string]kernels.Trials // of fused kernels, by compute dtype

	RecordingVersion uint32 // newest version of recorded graphs that it computes; 0: none
	RecordedSuffix   string // added to its numerics classes for recorded graphs
}

// Unlike records a model for which a device is not batch-invariant: its results change when it computes only
// a part of the rows.
type Unlike struct {
	Model  string // id
	Class  string // numerics class
	Reason string
	// Exchange is the only kind of exchange that is affected. Empty means all kinds.
	Exchange string
	Untried  bool // the test could not run for lack of memory
}

// isDiscrete reports whether the device is a discrete GPU: one with its own memory, separate from RAM.
func (d *Device) isDiscrete() bool { return d.Kind != "" && d.Kind != cpu && !d.Unified }

// needsCopies reports whether a stage's inputs and outputs must be copied to and from the device.
func (d *Device) needsCopies() bool { return d.isDiscrete() || d.Apart }

// Lost is a device that a node no longer has, with the reason.
type Lost struct{ Name, Reason string }

// Link is a node's measurement of its network.
type Link struct {
	BytesPerSecond float64
	Latency        float64 // seconds, one way
}

// PeerLink is a node's measurement of its link to another node.
type PeerLink struct {
	Node           string // id
	BytesPerSecond float64
	Latency        float64 // seconds, one way
}

// Node is a registered agent.
type Node struct {
	ID          string
	Name        string
	Incarnation string
	Address     string
	Revision    int64   // of its record
	Load        float64 // bytes per second from disk
	Devices     []Device
	Lost        []Lost
	HostMemory  uint64  // bytes of RAM for stages, tiers and donations together; 0: the CPU device's memory
	Donate      uint64  // maximum bytes of HostMemory for blocks of other nodes' stages
	Disk        float64 // bytes per second that a stage may read while it runs; 0: none
	Decode      float64 // bytes per second of compressed blocks, by one thread; 0: not measured
	PageableRAM uint64  // bytes of HostMemory beyond the budget for pinning
	HostBus     float64 // bytes per second from RAM to all devices together; 0: not measured
	Link        *Link   // nil: not measured
	Peers       []PeerLink
	Rack        string // label of nodes with faster links to each other than to the rest; empty: unknown
	Island      string // label of nodes whose links suit tensor parallelism; empty: none
	Cordoned    bool   // it gets no new stages
	Drained     bool   // its stages must also move, if they fit on other nodes
	Stopping    bool   // it is cordoned because it was asked to shut down
	Kubernetes  bool   // it is cordoned because its Kubernetes node is unschedulable

	Pause      *Pause   // nil: it is not paused
	PausedGPUs []string // the devices in Lost that work, and are left to another program

	BackgroundCopies bool     // it gets the files of cache entries in the background
	FailedCopies     []string // ids of the files for which that has failed
}

// Model is a checkpoint that an agent announced.
type Model struct {
	ID           string
	Name         string
	Graph        *graph.Model                 // the graph in its record, which agents read
	Digest       string                       // of Graph
	Corrected    *graph.Model                 // the graph that this build generates, if it differs from Graph
	Stored       map[string]tensor.DType      // by resolved weight name
	Products     map[string]quantised.Product // by the same names; nil if neither the record nor a holder names them
	DefaultDType string
	Problem      string // why it cannot be used; Graph is nil then
	Note         string // for users who deploy it
	Arch         string
	Params       map[string]string // hyper-parameters, JSON by name
	LoRA         *lora.File        // of a LoRA file; nil otherwise
	Causal       Variant           // the variant that Spec.Causal selects

	PrefersInt8Attention bool // the file asks for 8-bit attention in most blocks

	FileBytes uint64

	// These describe a recorded model. Both are 0 for a hand-written graph.
	RecordingVersion uint32  // the version that its devices must support
	Activation       float64 // elements of its typical activation, by which rates are chosen
}

// Holder records that a node has a model's file.
type Holder struct {
	Model, Node string
	Content     string   // BLAKE3 hash of its bytes; empty: unknown
	Others      []string // hashes of the node's further files of this model that differ from Content
	Alike       int      // number of files with Content; 0 means 1
	File        string   // a version that changes whenever the files change; empty: unknown
	Sums        string   // identifies the checksums that other nodes need to download it; empty: they cannot
	Cached      bool     // it is a copy from another node, in the file cache
}

// hasContent reports whether one of the node's files has the given content hash.
func (h *Holder) hasContent(content string) bool {
	return h.Content == content || slices.Contains(h.Others, content)
}

// Workload is the largest request that a deployment is planned for.
type Workload struct {
	Dims     map[string]int64 // by the names that users write
	InFlight int              // forwards in flight; 0 means 2
}

// Pin forces blocks onto a node.
type Pin struct {
	Node   string // id or name
	First  int
	Blocks int
}

// Spec is the desired state of a deployment.
type Spec struct {
	Name       string
	ID         string // new for each deploy
	Generation uint64
	Model      string // id
	Workload   Workload
	DType      string // empty: the model's default
	Objective  placement.Objective
	Pins       []Pin
	Excludes   []string // NODE or NODE/DEVICE
	LoRAs      []LoRA

	Allocation  string // a manual allocation string; empty: none
	Compat      string // the rules for reading Allocation: empty or distorch2
	VirtualVRAM uint64 // bytes of blocks to offload; 0: as many as necessary
	Fit         string // fallback, strict; empty: fallback
	Reserve     uint64 // bytes kept free on every device
	Storage     string // fp8, or empty: as in the file
	Compute     string // int8, or empty: int8 layers are dequantised
	Split       string // layers, tokens, tensor, sums, or empty: the fastest
	Numerics    string // any, one, or empty: stable
	KV          string // int8: sequence-parallel members exchange K and V in 8 bits; empty: unquantised
	StateBits   int    // bits of the coded state exchange; 0: off
	Causal      bool   // it runs the model's causal variant, although the file lacks the metadata
	Rebalance   string // RebalanceNever, RebalanceIdle, RebalanceLive, or empty

	Precision kernels.Precision // empty: exact
	Kernels   string            // the kernels that the user forces, as kernels.ParseForced reads them

	// PrefersReplicas keeps the plan on one node if it fits there, without sequence or tensor parallelism.
	PrefersReplicas bool
	// HasSlowGroup means that the leader of its loaded group has measured that it is faster alone.
	HasSlowGroup bool

	// Pair is set in both deployments of a pair, whose models are used one at a time. It is the name of the
	// second one. It is empty for other deployments.
	Pair string
	// Cache describes how clients use it. If it is nil, the deployment is not a cache entry and is never evicted.
	Cache *CacheUse
	// Recorded is nil if the deployment runs its model's hand-written graph.
	Recorded *Recorded
	// ComfyUI is the machine of the client that made the deployment.
	ComfyUI *ClientMachine
}

// isManual reports whether the user has specified where the blocks are stored.
func (s *Spec) isManual() bool { return s.Allocation != "" || s.VirtualVRAM > 0 }

// Observed is a node's report on its stage of a deployment.
type Observed struct {
	Deployment   string
	DeploymentID string
	Node         string // id
	Incarnation  string
	Epoch        uint64
	Failed       bool
	Message      string
	Device       string // the node's device that is at fault, if any
	Donor        string // id of the donor that is at fault, if any
	File         string // if the model's file changed: its previous Holder.File
	Ungiven      string // id of the model or LoRA that it could not download
	Unlike       bool   // it failed the test for batch invariance; see Device.Unlike
	Refused      bool   // its recorded graph is at fault, and Failed is false
	Lifted       bool   // the failure's quarantine has ended, so the next plan may try the same again
}

const defaultInFlight = 2

func (w Workload) inFlight() int {
	if w.InFlight == 0 {
		return defaultInFlight
	}
	return w.InFlight
}

// reconciler is the state of one Step: the sorted snapshot and the decisions made so far.
type reconciler struct {
	snapshot      *Snapshot
	nodes         []Node // by id
	specs         []Spec // by name
	node          map[string]*Node
	model         map[string]*Model
	holders       map[[2]string]*Holder   // by file and node
	observed      map[[2]string]*Observed // by deployment and node
	stored        map[string]*Plan
	loadingBeside map[string]*Plan // see Snapshot.Nexts
	next          map[string]*Plan
	why           map[string]cause
	quarantined   quarantines
	absent        []Barred
	flapping      map[string]bool
	draining      map[string][]string   // see Snapshot.Draining
	coming        map[string]*Coming    // by node
	queuedLoad    map[string]float64    // by node: seconds of loading that this Step has assigned
	trialsLeft    int                   // see maxMemoryTrials
	awaited       map[[2]string]*Spec   // by node and device: the first deployment that waits for it
	tables        map[string]*costTable // see tableOf; copies of the reconciler share it
	// parts caches partPlacementOf by deployment, and copies share it too. Nil restricts no deployment.
	parts map[string]*partPlacement
	// localStarts caches localStartOf in the same way.
	localStarts map[string]localStart
}

func newReconciler(s Snapshot) *reconciler {
	w := &reconciler{
		snapshot:    &s,
		tables:      map[string]*costTable{},
		parts:       map[string]*partPlacement{},
		localStarts: map[string]localStart{},
		draining:    s.Draining,
		absent:      s.Absent,
		flapping:    s.Flapping,
		nodes:       slices.SortedFunc(slices.Values(s.Nodes), func(a, b Node) int { return cmp.Compare(a.ID, b.ID) }),
		specs:       slices.SortedFunc(slices.Values(s.Specs), func(a, b Spec) int { return cmp.Compare(a.Name, b.Name) }),
		node:        map[string]*Node{}, model: map[string]*Model{}, holders: map[[2]string]*Holder{},
		observed: map[[2]string]*Observed{}, stored: map[string]*Plan{}, loadingBeside: map[string]*Plan{}, next: map[string]*Plan{}, why: map[string]cause{}, quarantined: quarantines{}, coming: map[string]*Coming{}, queuedLoad: map[string]float64{}, trialsLeft: maxMemoryTrials,
	}
	for i := range w.nodes {
		w.node[w.nodes[i].ID] = &w.nodes[i]
	}
	for i := range s.Models {
		w.model[s.Models[i].ID] = &s.Models[i]
	}
	for i := range s.Holders {
		h := &s.Holders[i]
		w.holders[[2]string{h.Model, h.Node}] = h
	}
	for i := range s.Observed {
		o := &s.Observed[i]
		w.observed[[2]string{o.Deployment, o.Node}] = o
	}
	for i := range s.Blames {
		b := &s.Blames[i]
		w.quarantined[[2]string{b.Node, b.Peer}] = b
	}
	for i := range s.Coming {
		w.coming[s.Coming[i].Node] = &s.Coming[i]
	}
	for i := range s.Nexts {
		w.loadingBeside[s.Nexts[i].Deployment] = &s.Nexts[i]
	}
	for i := range s.Plans {
		w.stored[s.Plans[i].Deployment] = &s.Plans[i]
	}
	w.blockDownloads()
	return w
}

// plan returns a deployment's plan after the decisions so far, or nil.
func (w *reconciler) plan(deployment string) *Plan {
	if p := w.next[deployment]; p != nil {
		return p
	}
	return w.stored[deployment]
}

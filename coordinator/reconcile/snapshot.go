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

// Snapshot is everything that a decision depends on. The order of its slices
// does not matter; names and ids are unique.
type Snapshot struct {
	Protocol Versions // what this cluster speaks
	Nodes    []Node
	Models   []Model
	Holders  []Holder
	Specs    []Spec
	Plans    []Plan
	Nexts    []Plan // that are loaded beside Plans, to take their places
	Observed []Observed
	Blames   []Blame
	Coming   []Coming
	Absent   []Barred        // members of the cluster that are not registered: Node and Name only
	Flapping map[string]bool // ids of the nodes that are on hold after repeated outages
	// Draining maps a deployment's id to the ids of the drained nodes that it is leaving,
	// until it has been ready without them.
	Draining map[string][]string
	// Pipelines says that every coordinator runs plans with several.
	Pipelines bool
	// Islands says that every coordinator runs plans whose members share weights.
	Islands bool
	// Replicas reports that every coordinator runs plans with on-demand replicas.
	Replicas bool
}

// Versions is a range of protocol versions, both ends included.
type Versions struct{ Min, Max uint32 }

// Rates are a device's measured speeds for one compute dtype at one size of
// activations, per second.
type Rates struct {
	DType       string  // bf16
	Elements    float64 // of an activation: tokens times hidden size
	Tokens      float64 // of it; 0: not known
	Linear      float64
	Int8        float64 // as Linear, of int8 codes; 0: not measured
	Attention   float64
	Expand      float64 // packed bytes
	Elementwise float64 // bytes
	Uncertainty Uncertainty
	Dequantise  kernels.FormatRates // Expand for each kind of stored format
}

// Uncertainty is the relative one of each rate: half of the distance from the
// tenth to the ninetieth percentile of its repetitions, over the median.
type Uncertainty struct{ Linear, Attention, Expand, Elementwise float64 }

// Feedback is how much longer than by its rates a device took for forwards of
// one dtype and size of activations.
type Feedback struct {
	DType    string
	Elements float64
	Ratio    float64
	Kernels  string // of these forwards, as a stage has them
}

// Device of a node.
type Device struct {
	Name        string
	Kind        string // cpu, cuda, rocm, xpu, mps, sim; empty: cpu
	Unified     bool   // it computes in the node's RAM, of which its memory is a part
	Apart       bool   // though unified, it copies what it computes with
	Simulated   bool
	Model       string // what the vendor calls it
	Allocatable uint64 // bytes that distorch may use
	Overhead    uint64 // bytes of them that the agent takes beside any stage
	Classes     []string
	// Members are those of them in which it may share blocks with others, beside native's,
	// and Unlike the models whose rows then have other bits than one device gives them.
	Members     []string
	Unlike      []Unlike
	Rates       []Rates    // as measured
	Calibration string     // names them
	Feedback    []Feedback // what they are corrected by
	Copy        float64    // bytes per second read and written by copies in its memory; 0: not measured
	// Bytes per second from and to the node's RAM; 0 where it computes in it.
	HostToDevice, DeviceToHost float64
	PageableToDevice           float64 // bytes per second from RAM that is not pinned; 0: not measured
	Peer                       float64 // bytes per second from the slowest other device of the node; 0: none
	Overlaps                   bool    // it expands weights beside computing

	Trials map[string]kernels.Trials // of fused kernels, by compute dtype

	RecordingVersion uint32 // newest version of recorded graphs that it computes; 0: none
}

// Unlike is a model whose rows a device computes otherwise when it has a part of them.
type Unlike struct {
	Model  string // id
	Class  string // of numerics
	Reason string
	// Exchange is the only one of members that is meant; empty: all.
	Exchange string
	Untried  bool // memory was short to find out
}

// own says whether the device has memory of its own.
func (d *Device) own() bool { return d.Kind != "" && d.Kind != cpu && !d.Unified }

// copies says whether what a stage takes in and gives comes to the device and leaves it.
func (d *Device) copies() bool { return d.own() || d.Apart }

// Lost is a device that a node had.
type Lost struct{ Name, Reason string }

// Link is what a node measured of its network.
type Link struct {
	BytesPerSecond float64
	Latency        float64 // seconds, one way
}

// PeerLink is what a node measured of its link to another.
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
	Revision    int64 // of its record
	Protocol    Versions
	OpSet       uint32
	Load        float64 // bytes per second from disk
	Devices     []Device
	Lost        []Lost
	HostMemory  uint64  // bytes of RAM for stages, tiers and donations together; 0: the cpu's
	Donate      uint64  // bytes of them, at most, for blocks of other nodes' stages
	Disk        float64 // bytes per second that a stage may read while it runs; 0: none
	Decode      float64 // bytes per second of compressed blocks, by one thread; 0: not measured
	PageableRAM uint64  // bytes of HostMemory beyond the budget for pinning
	HostBus     float64 // bytes per second from RAM to all devices together; 0: not measured
	Beside      bool    // it loads a next plan beside the one that serves
	Members     bool    // its devices may share blocks with those of other nodes
	Sharing     uint32  // what it knows as a member; see [sharing]
	Pipelines   bool    // it serves stages of plans with several pipelines
	Ranks       bool    // its devices may share the weights of a stage's blocks
	KV8         bool    // as a member it gives K and V in 8 bits where a stage says so
	Islands     bool    // its devices may share weights with those of other nodes
	Turns       bool    // models of a pair may have its devices by turns
	EvictsToRAM bool    // it keeps the stages of evicted cache entries in its RAM
	Replicas    bool    // its stages keep serving when on-demand replicas join or leave their plan
	Copies      bool    // it reads models that it has no file of from other nodes
	Link        *Link   // nil: not measured
	Peers       []PeerLink
	Rack        string // of nodes with faster links to each other than to others; empty: not known
	Island      string // of nodes whose links are made for sharing weights; empty: it is in none
	Cordoned    bool   // it gets no new stages
	Drained     bool   // and those that it has are to leave, where others have room
	Stopping    bool   // for the node was told to end
	Kubernetes  bool   // for Kubernetes gives its machine no pods

	EvictsPartly bool // it obeys Stage.Retained and Stage.Uncopied
}

// Model is a checkpoint that an agent announced.
type Model struct {
	ID           string
	Name         string
	Graph        *graph.Model                 // of its record, which agents read
	Digest       string                       // of Graph
	Corrected    *graph.Model                 // what this build makes of the model, if that is not Graph
	Stored       map[string]tensor.DType      // by resolved weight name
	Products     map[string]quantised.Product // by the same names; none in the record of an older agent
	DefaultDType string
	Problem      string // why it cannot be used; Graph is nil then
	Note         string // for people who deploy it
	Arch         string
	Params       map[string]string // hyper-parameters, JSON by name
	LoRA         *lora.File        // of a LoRA file; nil otherwise

	PrefersInt8Attention bool // the file asks for 8-bit attention in most blocks

	FileBytes uint64

	// Of a model that is made of a block table. Both are 0 for a hand-written graph.
	RecordingVersion uint32  // that its devices need
	Activation       float64 // elements of its typical activation, by which rates are chosen
}

// Holder says that a node has a model's file.
type Holder struct {
	Model, Node string
	Content     string   // BLAKE3 of its bytes; empty: not known
	Others      []string // of each further file of it there that holds something else
	Alike       int      // files with Content; 0: one
	File        string   // another one after each change of the files; empty: not known
	Sums        string   // names the digests by which others copy it; empty: they cannot
}

// has says whether one of the files has this content.
func (h *Holder) has(content string) bool {
	return h.Content == content || slices.Contains(h.Others, content)
}

// Workload is the largest request.
type Workload struct {
	Dims     map[string]int64 // in the user's words
	InFlight int              // 0: 2
}

// Pin forces blocks onto a node.
type Pin struct {
	Node   string // id or name
	First  int
	Blocks int
}

// Spec is what an operator wants.
type Spec struct {
	Name       string
	ID         string // another one for each deploy
	Generation uint64
	Model      string // id
	Workload   Workload
	DType      string // empty: the model's default
	Objective  placement.Objective
	Pins       []Pin
	Excludes   []string
	LoRAs      []LoRA

	Allocation  string // as written by hand; empty: none
	Compat      string // by whose rules: empty, distorch2
	VirtualVRAM uint64 // bytes of blocks to rest off the device that computes; 0: as fits
	Fit         string // fallback, strict; empty: fallback
	Reserve     uint64 // bytes kept free on every device
	Storage     string // fp8, or empty: as the file has it
	Compute     string // int8, or empty: layers of int8 codes are expanded
	Split       string // layers, tokens, or empty: what is faster
	Numerics    string // any, one, or empty: stable
	KV          string // int8: nodes that share tokens give each other K and V so; empty: as they are
	Rebalance   string // RebalanceNever, RebalanceIdle, RebalanceLive, or empty

	Precision kernels.Precision // empty: exact
	Kernels   string            // that the user forces, as kernels.ParseForced reads them

	// PrefersReplicas keeps the plan on one node if it fits there, without stages that devices share.
	PrefersReplicas bool

	// Pair is the name of the second deployment of two whose models are used one at a
	// time; empty: it is none of such.
	Pair string
	// Cache is how clients use it; nil: it is not a cache entry, and is never evicted.
	Cache *CacheUse
	// Recorded is nil if the deployment runs its model's hand-written graph.
	Recorded *Recorded
	// ComfyUI is the machine of the client that made the deployment.
	ComfyUI *ClientMachine
}

// manual says whether a person wrote where blocks rest.
func (s *Spec) manual() bool { return s.Allocation != "" || s.VirtualVRAM > 0 }

// Observed is what a node says of a deployment's stage.
type Observed struct {
	Deployment   string
	DeploymentID string
	Node         string // id
	Incarnation  string
	Epoch        uint64
	Failed       bool
	Message      string
	Device       string // of the node, that is at fault
	Donor        string // id of another node that is
	File         string // the model's, that changed, as Holder had it
	Ungiven      string // id of the model or LoRA whose files no other node gave it
	Unlike       bool   // its rows have other bits when others share them, as Device.Unlike says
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
	protocol    Versions
	nodes       []Node // by id
	specs       []Spec // by name
	node        map[string]*Node
	model       map[string]*Model
	holds       map[[2]string]*Holder   // file, node
	observed    map[[2]string]*Observed // deployment, node
	stored      map[string]*Plan
	nexts       map[string]*Plan // loaded beside
	next        map[string]*Plan
	why         map[string]cause
	quarantined quarantines
	absent      []Barred
	flapping    map[string]bool
	draining    map[string][]string   // see Snapshot.Draining
	coming      map[string]*Coming    // by node
	loads       map[string]float64    // seconds of loading that this step gave each node
	trials      int                   // that are left; see outOfMemoryError
	many        bool                  // see Snapshot.Pipelines
	islanded    bool                  // see Snapshot.Islands
	onDemand    bool                  // see Snapshot.Replicas
	awaited     map[[2]string]*Spec   // by node and device: the first deployment that waits for it
	tables      map[string]*costTable // see tableOf; copies of the reconciler share it
	// parts caches partPlacementOf by deployment, and copies share it too. Nil restricts no deployment.
	parts map[string]*partPlacement
}

func newReconciler(s Snapshot) *reconciler {
	w := &reconciler{
		protocol: s.Protocol,
		tables:   map[string]*costTable{},
		parts:    map[string]*partPlacement{},
		draining: s.Draining,
		onDemand: s.Replicas,
		absent:   s.Absent,
		flapping: s.Flapping,
		nodes:    slices.SortedFunc(slices.Values(s.Nodes), func(a, b Node) int { return cmp.Compare(a.ID, b.ID) }),
		specs:    slices.SortedFunc(slices.Values(s.Specs), func(a, b Spec) int { return cmp.Compare(a.Name, b.Name) }),
		node:     map[string]*Node{}, model: map[string]*Model{}, holds: map[[2]string]*Holder{},
		observed: map[[2]string]*Observed{}, stored: map[string]*Plan{}, nexts: map[string]*Plan{}, next: map[string]*Plan{}, why: map[string]cause{}, quarantined: quarantines{}, coming: map[string]*Coming{}, loads: map[string]float64{}, trials: maxMemoryTrials, many: s.Pipelines, islanded: s.Islands,
	}
	for i := range w.nodes {
		w.node[w.nodes[i].ID] = &w.nodes[i]
	}
	for i := range s.Models {
		w.model[s.Models[i].ID] = &s.Models[i]
	}
	for i := range s.Holders {
		h := &s.Holders[i]
		w.holds[[2]string{h.Model, h.Node}] = h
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
		w.nexts[s.Nexts[i].Deployment] = &s.Nexts[i]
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

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"cmp"
	"math"
	"slices"
	"strings"

	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/numeric"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner"
)

// ReasonFailed rejects a node that reported a failure.
const ReasonFailed placement.ReasonKind = "failed"

// ReasonLoRA rejects a node that lacks the file of a LoRA.
const ReasonLoRA placement.ReasonKind = "lora"

// cpu is the name of the device that consists of a node's processor and RAM.
const cpu = "cpu"

// device returns the named device, or nil.
func (n *Node) device(name string) *Device {
	for i := range n.Devices {
		if n.Devices[i].Name == name {
			return &n.Devices[i]
		}
	}
	return nil
}

// rates returns the rates for activations of the given number of elements, and false if the dtype was not
// measured. Between two measured sizes it interpolates by a power law. Outside their range it uses the
// nearest measurement.
func (d *Device) rates(dtype string, elements float64) (Rates, bool) {
	var below, above *Rates
	for i := range d.Rates {
		r := &d.Rates[i]
		if r.DType != dtype {
			continue
		}
		if r.Elements <= elements && (below == nil || r.Elements > below.Elements) {
			below = r
		}
		if r.Elements >= elements && (above == nil || r.Elements < above.Elements) {
			above = r
		}
	}
	switch {
	case below == nil && above == nil:
		return Rates{}, false
	case below == nil:
		return *above, true
	case above == nil || above.Elements == below.Elements:
		return *below, true
	}
	part := numeric.Log(elements/below.Elements) / numeric.Log(above.Elements/below.Elements)
	mix := func(a, b float64) float64 {
		if !(a > 0 && b > 0) {
			return b // placement rejects invalid rates
		}
		return a * numeric.Pow(b/a, part)
	}
	return Rates{
		DType: dtype, Elements: elements, Linear: mix(below.Linear, above.Linear), Int8: mix(below.Int8, above.Int8), Attention: mix(below.Attention, above.Attention),
		Expand: mix(below.Expand, above.Expand), Elementwise: mix(below.Elementwise, above.Elementwise),
		Dequantise: kernels.NewFormatRates(func(k kernels.FormatKind) float64 { return mix(below.Dequantise.Of(k), above.Dequantise.Of(k)) }),
		Tokens:     mix(below.Tokens, above.Tokens), Uncertainty: below.Uncertainty.maxWith(above.Uncertainty),
	}, true
}

// maxWith returns the element-wise maximum of two uncertainties.
func (u Uncertainty) maxWith(v Uncertainty) Uncertainty {
	return Uncertainty{max(u.Linear, v.Linear), max(u.Attention, v.Attention), max(u.Expand, v.Expand), max(u.Elementwise, v.Elementwise)}
}

// Feedback applies to activations up to maxSizeRatio times larger or smaller than its own. maxCorrection
// limits a correction factor in both directions. Agents publish none beyond it.
const maxSizeRatio, maxCorrection = 4, 4.0

// correction returns the factor by which forecasts for activations of the given size are multiplied. It is
// the feedback for the nearest size with the same dtype and kernels, or 1 if no size is near enough.
func (d *Device) correction(dtype, kernelSet string, elements float64) float64 {
	best, factor := math.Inf(1), 1.0
	for _, f := range d.Feedback {
		sizeRatio := max(f.Elements/elements, elements/f.Elements)
		if f.DType == dtype && f.Kernels == kernelSet && f.Ratio >= 1/maxCorrection && f.Ratio <= maxCorrection && sizeRatio <= maxSizeRatio && (sizeRatio < best || sizeRatio == best && f.Ratio > factor) {
			best, factor = sizeRatio, f.Ratio
		}
	}
	return factor
}

// largestActivation returns the number of elements of the largest tensor that a block passes on, for one
// request of the workload. It returns 0 if the workload is invalid.
func largestActivation(m *graph.Model, w Workload) float64 {
	free, err := m.Request(w.Dims)
	if err != nil {
		return 0
	}
	dims, err := m.Resolve(free)
	if err != nil {
		return 0
	}
	largest := 0.0
	for _, r := range m.Runs {
		for _, v := range r.State {
			n := 1.0
			for _, e := range v.Shape {
				x, err := e.Eval(dims)
				if err != nil {
					return 0
				}
				n *= float64(x)
			}
			largest = max(largest, n)
		}
	}
	return largest
}

// class returns the device's numerics class for a dtype, or "" if it has none.
func (d *Device) class(dtype string) string {
	for _, c := range d.Classes {
		if slices.Contains(strings.Split(c, "/"), dtype) {
			return c
		}
	}
	return ""
}

// withheld is memory that the next attempt of a search must leave free, because an earlier plan needed more
// than placement had counted. Devices are keyed by node and device. A node's RAM is split into ram for its
// own tiers and lend for other nodes' blocks.
type withheld struct {
	devices   map[[2]string]uint64
	ram, lend map[string]uint64
}

// withheldByForm holds the withheld memory of each weight form. An overflow in one form does not affect the
// other, whose plan may fit exactly.
type withheldByForm [formStored + 1]withheld

// isEmpty reports whether no memory is withheld.
func (c *withheldByForm) isEmpty() bool {
	return !slices.ContainsFunc(c[:], func(w withheld) bool { return len(w.devices)+len(w.ram)+len(w.lend) > 0 })
}

func newWithheldByForm() *withheldByForm {
	var c withheldByForm
	for form := range c {
		c[form] = withheld{devices: map[[2]string]uint64{}, ram: map[string]uint64{}, lend: map[string]uint64{}}
	}
	return &c
}

// inputs holds the model, the restrictions and the state of one search for a deployment's plan.
type inputs struct {
	kernelChoice

	spec           *Spec
	model          *Model
	dtype          string
	activationSize float64 // elements of the largest activation
	table          *costTable
	barred         []Barred
	files          []file // each with its required content
	classSuffix    string // of the numerics class, for LoRAs, a coded state or a recorded graph
	// skippedNodes has the ids of the nodes that the search must not use.
	skippedNodes []string
	before       *Plan             // the plan whose stages may still be loaded; nil: none
	partition    []placement.Stage // stages to forecast unchanged; nil: search
	stored       bool              // with partition: weights are in the stored form
	best         *placement.Plan   // with partition: the search's best plan, for comparison; may be nil
	withheld     *withheldByForm
	part         *partPlacement // nil: all devices may be used
	limits       planner.Limits // of a planner.Question; a deployment has none
	keep         *Plan          // the plan whose stages to keep; nil: place freely
	isTrial      bool           // skip the forecasts of losses and the comparisons
	onePipeline  bool           // place one pipeline, in addition to the existing ones

	staysInFP8   bool // the weights may not be dequantised at load
	residentOnly bool // no block may be offloaded
	beside       bool // the running plan keeps its memory
	alternates   bool // the other model of a pair frees its devices for this one in turns
	noDownloads  bool // use only nodes that have the model's files
	maySpanNodes bool // a spec that prefers replicas may use several nodes, because it fits on none alone
	layersOnly   bool // no sequence or tensor parallelism

	copying []string // see localStart
	maxPeak uint64   // bytes that a stage may take of a discrete GPU; 0: all free memory
	formOf  *Stage   // a loaded stage whose weight form to keep, so that its agent reads nothing again; may be nil

	counted []placement.Bytes // placement's estimate of the peak device memory of each assignment
}

// placementNodes converts all nodes for package placement, including those that have left. slack is the
// number of bytes by which placement overestimates a stage on a discrete GPU.
func (w *reconciler) placementNodes(in *inputs, form int, slack placement.Bytes) []placement.Node {
	out := make([]placement.Node, 0, len(w.nodes)+len(in.barred))
	for _, b := range in.barred {
		// A node that joined again has a new id, and pins on its name refer to the new node. A node that left
		// under several ids is listed once.
		if w.node[b.Node] == nil && w.nodeByLabel(b.Name) == nil && !slices.ContainsFunc(out, func(n placement.Node) bool { return b.Name != "" && n.Name == b.Name }) {
			out = append(out, placement.Node{
				ID: placement.NodeID(b.Node), Name: b.Name,
				Rejected: placement.Reason{Kind: placement.ReasonOffline, Detail: "it left the cluster; start its agent again"},
			})
		}
	}
	for i := range w.nodes {
		n := w.placementNode(&w.nodes[i], in, form, slack)
		n.Rejected = w.rejectionReason(&w.nodes[i], n, in)
		if why := in.part.reason(&w.nodes[i]); why.Kind != "" && n.Rejected.Kind == "" {
			n.Rejected = why
		}
		if why := w.nodes[i].cordonReason(in); why.Kind != "" {
			n.Rejected, n.Lend = why, 0
		}
		if name := w.missingLoRA(w.nodes[i].ID, in.spec); name != "" && n.Rejected.Kind == "" {
			n.Rejected = placement.Reason{Kind: ReasonLoRA, Detail: "it has no file " + name + " in models.dirs; copy it there"}
		}
		if why := w.noDownloadReason(in, &w.nodes[i]); why.Kind != "" && n.Rejected.Kind == "" {
			n.Rejected = why
		}
		if why := w.copyMismatch(w.nodes[i].ID, in.files); why != "" && n.Rejected.Kind == "" {
			n.Rejected = placement.Reason{Kind: ReasonCopy, Detail: why}
		}
		for _, b := range in.barred {
			switch {
			case b.Node != w.nodes[i].ID:
			case b.Donor:
				n.Lend = 0
			case b.Device == "" || len(n.Devices) == 0:
				n.Rejected = placement.Reason{Kind: ReasonFailed, Detail: b.Message}
			}
		}
		out = append(out, n.WithoutExcluded(in.spec.Excludes))
	}
	return out
}

// saturatingSub subtracts a size from another, but not below 0.
func saturatingSub(a uint64, b ...uint64) uint64 {
	for _, x := range b {
		a -= min(a, x)
	}
	return a
}

func bytesIn(n uint64) placement.Bytes { return placement.Bytes(min(n, math.MaxInt64)) }

func (w *reconciler) placementNode(n *Node, in *inputs, form int, slack placement.Bytes) placement.Node {
	out := n.basePlacement()
	out.HasClient = in.spec.ComfyUI.isLocal(n)
	rate, copied, has := w.readSource(in, n)
	out.HasModel, out.Member, out.AllowsPerDevice, out.Ranks = has, n.canBeMember(in.dtype), true, placement.RanksAny
	if copied {
		out.Load = rate
	}
	use := w.usedByOthers(n.ID, in)
	free := saturatingSub(n.hostMemory(), use.host)
	out.RAM = bytesIn(saturatingSub(free, uint64(in.table.host), in.withheld[form].ram[n.ID]))
	if in.table.packed.Shards != (placement.ShardCost{}) {
		out.ShardRAM = bytesIn(saturatingSub(free, in.withheld[form].ram[n.ID])) - out.RAM
	}
	out.Lend = bytesIn(saturatingSub(min(n.Donate, free), use.lent, in.withheld[form].lend[n.ID]))
	if out.HostBus = n.HostBus; !copied {
		out.Disk = n.Disk
	}
	gpus := false
	for i := range n.Devices {
		d := &n.Devices[i]
		if slices.ContainsFunc(in.barred, func(b Barred) bool { return b.Node == n.ID && b.Device == d.Name }) || in.checkForced(d) != nil || in.checkRecording(d) != nil {
			continue
		}
		if !in.part.allows(n, d.Name) && slices.Contains(n.computingDevices(), d) {
			continue
		}
		c := d.basePlacement(in.dtype)
		c.Class, c.Kernels = classWithout(in.class(d), in.dtype), in.kernelsOf(d).String()
		c.BatchInvariant = in.isBatchInvariant(d)
		left := saturatingSub(n.memory(d), use.devices[d.Name], in.withheld[form].devices[[2]string{n.ID, d.Name}])
		if d.isDiscrete() {
			gpus = true
			left = saturatingSub(min(left, cmp.Or(in.maxPeak, left)), d.Overhead) + uint64(slack)
		} else {
			if d.Apart { // the host buffers of its stages are in the same RAM
				free = saturatingSub(free, uint64(in.table.host))
			}
			left = min(left, saturatingSub(free, in.withheld[form].devices[[2]string{n.ID, d.Name}]))
		}
		c.Allocatable = bytesIn(left)
		out.Devices = append(out.Devices, in.withRates(c, d))
	}
	if gpus && n.Link != nil {
		out.PeerLatency = n.Link.Latency // stages on one node pass activations through its network port
	}
	return out
}

// rejectionReason returns why no plan of a deployment can use a node, or the zero reason.
func (w *reconciler) rejectionReason(n *Node, as placement.Node, in *inputs) placement.Reason {
	dtype := in.dtype
	if why := cmp.Or(in.recordingReason(n), in.kernelReason(n)); why.Kind != "" {
		return why
	}
	if b := w.nodeQuarantine(n); b != nil {
		return placement.Reason{Kind: ReasonUnreachable, Detail: "not reachable at " + n.Address + ": " + b.Why}
	}
	if slices.Contains(in.skippedNodes, n.ID) {
		return placement.Reason{Kind: ReasonUnreachable, Detail: "it cannot reach another node of the plan"}
	}
	if n.Link == nil {
		return placement.Reason{Kind: placement.ReasonRates, Detail: "its network has not been measured yet"}
	}
	if err := as.Validate(); err != nil {
		return placement.Reason{Kind: placement.ReasonRates, Detail: err.Error()}
	}
	for i := range n.Devices {
		d := &n.Devices[i]
		r, ok := d.rates(dtype, 0)
		switch {
		case ok && d.class(dtype) == "":
			return placement.Reason{Kind: placement.ReasonRates, Detail: "it names no numerics class for " + dtype}
		case ok && r.Expand == 0:
			return placement.Reason{Kind: placement.ReasonRates, Detail: "it measured no rate for dequantising weights; start its agent again"}
		}
	}
	return placement.Reason{}
}

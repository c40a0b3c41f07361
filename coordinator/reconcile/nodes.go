// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/internal/planner"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/numeric"
	"github.com/distorch/distorch/placement"
)

// ReasonFailed is the reason of a node that reported a failure.
const ReasonFailed placement.ReasonKind = "failed"

// ReasonLoRA is the reason of a node that lacks the file of a LoRA.
const ReasonLoRA placement.ReasonKind = "lora"

// cpu is the name of the processor with the node's RAM.
const cpu = "cpu"

// device is the one of that name, or nil.
func (n *Node) device(name string) *Device {
	for i := range n.Devices {
		if n.Devices[i].Name == name {
			return &n.Devices[i]
		}
	}
	return nil
}

// rates are those for activations of the given size: between two measured
// sizes each rate follows a power of the size, beyond them it stays.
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
			return b // placement refuses what is not a rate
		}
		return a * numeric.Pow(b/a, part)
	}
	return Rates{
		DType: dtype, Elements: elements, Linear: mix(below.Linear, above.Linear), Int8: mix(below.Int8, above.Int8), Attention: mix(below.Attention, above.Attention),
		Expand: mix(below.Expand, above.Expand), Elementwise: mix(below.Elementwise, above.Elementwise),
		Dequantise: kernels.NewFormatRates(func(k kernels.FormatKind) float64 { return mix(below.Dequantise.Of(k), above.Dequantise.Of(k)) }),
		Tokens:     mix(below.Tokens, above.Tokens), Uncertainty: below.Uncertainty.or(above.Uncertainty),
	}, true
}

// or is the larger of each.
func (u Uncertainty) or(v Uncertainty) Uncertainty {
	return Uncertainty{max(u.Linear, v.Linear), max(u.Attention, v.Attention), max(u.Expand, v.Expand), max(u.Elementwise, v.Elementwise)}
}

// alike is how many times larger or smaller activations may be for their
// feedback to count; furthest is what a ratio may be, beyond which no agent
// publishes it.
const alike, furthest = 4, 4.0

// correction is what forecasts for activations of the given size are
// multiplied by: the feedback of the nearest size with the same kernels, 1 where none is near.
func (d *Device) correction(dtype, kernelSet string, elements float64) float64 {
	best, factor := math.Inf(1), 1.0
	for _, f := range d.Feedback {
		far := max(f.Elements/elements, elements/f.Elements)
		if f.DType == dtype && f.Kernels == kernelSet && f.Ratio >= 1/furthest && f.Ratio <= furthest && far <= alike && (far < best || far == best && f.Ratio > factor) {
			best, factor = far, f.Ratio
		}
	}
	return factor
}

// activation is the number of elements of the largest tensor that a block
// hands on, for one request of the workload.
func activation(m *graph.Model, w Workload) float64 {
	free, err := m.Request(w.Dims)
	if err != nil {
		return 0
	}
	dims, err := m.Resolve(free)
	if err != nil {
		return 0
	}
	most := 0.0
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
			most = max(most, n)
		}
	}
	return most
}

// class is the numerics class of a dtype: the one that names it as a part.
func (d *Device) class(dtype string) string {
	for _, c := range d.Classes {
		if slices.Contains(strings.Split(c, "/"), dtype) {
			return c
		}
	}
	return ""
}

// withheld is memory that the next try of a search must leave free, because an earlier
// plan took more than placement had counted. Devices are keyed by node and device, and a
// node's RAM by its purpose.
type withheld struct {
	devices   map[[2]string]uint64
	ram, lend map[string]uint64
}

// withheldByForm holds the withheld memory of each weight form. An overflow of one form says
// nothing about the other, whose plan may fit exactly.
type withheldByForm [formStored + 1]withheld

// none reports whether no memory is withheld.
func (c *withheldByForm) none() bool {
	return !slices.ContainsFunc(c[:], func(w withheld) bool { return len(w.devices)+len(w.ram)+len(w.lend) > 0 })
}

func newWithheldByForm() *withheldByForm {
	var c withheldByForm
	for form := range c {
		c[form] = withheld{devices: map[[2]string]uint64{}, ram: map[string]uint64{}, lend: map[string]uint64{}}
	}
	return &c
}

// inputs are what nodes are converted for.
type inputs struct {
	kernelChoice

	spec   *Spec
	model  *Model
	dtype  string
	size   float64 // of the largest activations
	table  *costTable
	barred []Barred
	files  []file // with the one content of each
	suffix string // of the numerics class, by what LoRAs do to weights
	// without are ids of nodes that the search is to do without.
	without []string
	before  *Plan             // whose stages may be loaded still; nil: none
	cut     []placement.Stage // to be forecast as it is; nil: search
	stored  bool              // of cut: weights rest as in the file
	best    *placement.Plan   // beside cut, of the search; may be nil
	cuts    *withheldByForm
	part    *partPlacement // nil: all devices may be used
	limits  planner.Limits // of a question; a deployment has none
	keep    *Plan          // whose stages to keep; nil: place freely
	trial   bool           // whether it fits is all that counts
	alone   bool           // one pipeline, beside others that are there

	resident bool // no block may come from elsewhere
	beside   bool // the plan that runs keeps its memory
	turns    bool // the other model of a pair leaves devices to this one
	near     bool // only nodes with a file of the model have a part
	spans    bool // a spec that prefers replicas may use several nodes, because it fits on none alone
	layers   bool // nobody shares tokens

	counted []placement.Bytes // for each stage by placement, of its device
}

// placementNodes is every node as placement sees it for a deployment, those that left
// included. slack is what placement counts too much on devices with memory of
// their own.
func (w *reconciler) placementNodes(in *inputs, form int, slack placement.Bytes) []placement.Node {
	out := make([]placement.Node, 0, len(w.nodes)+len(in.barred))
	for _, b := range in.barred {
		// One that joined again has a new id: what is pinned to its name is the new one's.
		// One that left under several ids is one node.
		if w.node[b.Node] == nil && w.nodeByLabel(b.Name) == nil && !slices.ContainsFunc(out, func(n placement.Node) bool { return b.Name != "" && n.Name == b.Name }) {
			out = append(out, placement.Node{
				ID: placement.NodeID(b.Node), Name: b.Name,
				Rejected: placement.Reason{Kind: placement.ReasonOffline, Detail: "it left the cluster; start its agent again"},
			})
		}
	}
	for i := range w.nodes {
		n := w.convert(&w.nodes[i], in, form, slack)
		n.Rejected = w.reject(&w.nodes[i], n, in)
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
		out = append(out, n)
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

func (w *reconciler) convert(n *Node, in *inputs, form int, slack placement.Bytes) placement.Node {
	out := n.bare()
	out.HasClient = in.spec.ComfyUI.isLocal(n)
	rate, copied, has := w.readSource(in, n)
	out.HasModel, out.Member = has, w.many && n.member(in.dtype) // a coordinator that knows no pipelines counts no members
	out.Cards, out.Wide = w.many && n.Sharing >= sharing, in.spec.KV != "" && !n.KV8
	out.NoLoans = n.Sharing < sharingLoans && (out.Member || n.Donate > 0)
	out.Ranks = w.ranks(n)
	if copied {
		out.Load = rate
	}
	use := w.taken(n.ID, in)
	free := saturatingSub(n.hostMemory(), use.host)
	out.RAM = bytesIn(saturatingSub(free, uint64(in.table.host), in.cuts[form].ram[n.ID]))
	out.Lend = bytesIn(saturatingSub(min(n.Donate, free), use.lent, in.cuts[form].lend[n.ID]))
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
		c := d.bare(in.dtype)
		c.Class, c.Kernels = classWithout(in.class(d), in.dtype), in.kernelsOf(d).String()
		c.AnyRows = in.isBatchInvariant(d)
		left := saturatingSub(n.memory(d), use.devices[d.Name], in.cuts[form].devices[[2]string{n.ID, d.Name}])
		if d.own() {
			gpus = true
			left = saturatingSub(left, d.Overhead) + uint64(slack)
		} else {
			if d.Apart { // the RAM is the host's part of its stages too
				free = saturatingSub(free, uint64(in.table.host))
			}
			left = min(left, saturatingSub(free, in.cuts[form].devices[[2]string{n.ID, d.Name}]))
		}
		c.Allocatable = bytesIn(left)
		out.Devices = append(out.Devices, in.withRates(c, d))
	}
	if gpus && n.Link != nil {
		out.PeerLatency = n.Link.Latency // stages of a node hand on through its own port
	}
	return out
}

// reject says why a node cannot be used for a model whatever the plan.
func (w *reconciler) reject(n *Node, as placement.Node, in *inputs) placement.Reason {
	dtype, opSet := in.dtype, in.opSet()
	if n.Protocol.Max < w.protocol.Min || n.Protocol.Min > w.protocol.Max {
		return placement.Reason{Kind: placement.ReasonProtocol, Detail: fmt.Sprintf("it speaks protocol %s, the cluster %s; install the same distorch on both", n.Protocol, w.protocol)}
	}
	if n.OpSet < opSet {
		return placement.Reason{Kind: placement.ReasonOps, Detail: fmt.Sprintf("it has operation set %d, the model takes %d; install a newer distorch on it", n.OpSet, opSet)}
	}
	if why := cmp.Or(in.recordingReason(n), in.kernelReason(n)); why.Kind != "" {
		return why
	}
	if b := w.nodeQuarantine(n); b != nil {
		return placement.Reason{Kind: ReasonUnreachable, Detail: "not reachable at " + n.Address + ": " + b.Why}
	}
	if slices.Contains(in.without, n.ID) {
		return placement.Reason{Kind: ReasonUnreachable, Detail: "it does not reach a node that the plan has"}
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
			return placement.Reason{Kind: placement.ReasonRates, Detail: "it measured no rate for expanding weights; start its agent again"}
		}
	}
	return placement.Reason{}
}

// String is "1-2".
func (v Versions) String() string {
	if v.Min == v.Max {
		return fmt.Sprint(v.Min)
	}
	return fmt.Sprintf("%d-%d", v.Min, v.Max)
}

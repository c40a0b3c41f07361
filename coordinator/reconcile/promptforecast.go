// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"cmp"
	"math"
	"path"
	"slices"

	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner"
	"github.com/distorch/distorch/placement/planner/arithmetic"
	"github.com/distorch/distorch/placement/planner/routes"
	"github.com/distorch/distorch/placement/whatif"
)

// Prompt is a valid request for a prompt's forecast, with the files that its names mean.
type Prompt struct {
	routes.Request
	Models  []PromptModel // one for each sampling
	Files   []PromptFile  // without duplicates
	Machine *ClientMachine
}

// PromptModel is the diffusion model of a sampling.
type PromptModel struct {
	ID      string
	Partner string // the id of the other model of its pair, or empty
	// Recorded has the sizes of a model without a hand-written graph, and Stored the dtype of most of its weights.
	Recorded *planner.UNet
	Stored   placement.DType
	IsRough  bool // Recorded is from [planner.ApproximateModel]
}

// PromptFile is a file that a prompt loads.
type PromptFile struct {
	ID     string
	Bytes  uint64
	IsPart bool              // it has no diffusion model
	Copied map[string]uint64 // the bytes of unfinished copies, by node id
}

// ForecastPrompt forecasts a prompt on each of its routes. Like [Propose], it counts the memory of cache entries as
// free. It fails only if a model does not accept its sampling's size or dtypes.
func ForecastPrompt(s Snapshot, p Prompt) (*routes.Forecast, error) {
	w := newReconciler(s)
	q := routes.Question{Request: p.Request}
	s.Holders = slices.Clone(s.Holders)
	for _, f := range p.Files {
		file := routes.File{Bytes: bytesIn(f.Bytes), IsPart: f.IsPart, CopySeconds: map[string]float64{}}
		for i := range w.nodes {
			n := &w.nodes[i]
			if w.holderOf(f.ID, n.ID) != nil {
				continue
			}
			file.CopySeconds[n.label()] = w.copySeconds(f, n)
			if !math.IsInf(file.CopySeconds[n.label()], 1) {
				s.Holders = append(s.Holders, Holder{Model: f.ID, Node: n.ID})
			}
		}
		q.Files = append(q.Files, file)
	}
	for i, m := range p.Models {
		if m.Recorded != nil {
			q.Models = append(q.Models, p.describeRecorded(s, m, p.Samplings[i]))
		} else {
			q.Models = append(q.Models, p.describeHandWritten(s, w.model[m.ID], m.Partner, p.Samplings[i]))
		}
	}
	return routes.Answer(q)
}

// copySeconds returns the time until a node has the rest of a file from its fastest source, or +Inf if it cannot get
// it. A source hashes a file before its first copy.
func (w *reconciler) copySeconds(f PromptFile, n *Node) float64 {
	best := math.Inf(1)
	if n.Link == nil || w.downloadQuarantine(f.ID, n) != nil {
		return best
	}
	for i := range w.nodes {
		source := &w.nodes[i]
		h := w.holderOf(f.ID, source.ID)
		if h == nil || source.hasOtherProtocol() || source.Link == nil {
			continue
		}
		rate := min(n.Link.BytesPerSecond, source.Link.BytesPerSecond)
		if k := slices.IndexFunc(n.Peers, func(l PeerLink) bool { return l.Node == source.ID }); k >= 0 {
			rate = cmp.Or(n.Peers[k].BytesPerSecond, rate)
		}
		seconds := float64(saturatingSub(f.Bytes, f.Copied[n.ID])) / max(rate, 1)
		if h.Sums == "" && source.Load > 0 {
			seconds += float64(f.Bytes) / source.Load
		}
		best = min(best, seconds)
	}
	return best
}

// newIdleReconciler returns the state in which no cache entry is loaded.
func newIdleReconciler(s Snapshot) *reconciler {
	w := newReconciler(s)
	w.releaseCache(&Spec{})
	return w
}

// describeHandWritten returns a model whose problems are those of a replaced loader's deployment.
func (p Prompt) describeHandWritten(s Snapshot, m *Model, partner string, sampling routes.Sampling) routes.Model {
	params, _ := families.Params(m.Arch, m.Params) // nil for a family of a newer build
	hasFrames := slices.ContainsFunc(m.Graph.Dims, func(d graph.Dim) bool { return d.Request == "frames" })
	describe := func(words map[string]int64) (*planner.Placed, error) {
		w := newIdleReconciler(s)
		converted := *m
		if err := converted.convertStored(sampling.Stored); err != nil {
			return nil, err
		}
		w.model[m.ID] = &converted
		spec := Spec{
			Model: m.ID, Pair: partner, DType: string(sampling.DType), Workload: Workload{Dims: words},
			Precision: kernels.ComfyUI, Numerics: string(p.Numerics), ComfyUI: p.Machine,
		}
		if params != nil {
			spec.Workload.Dims = families.Workload(params, words)
		}
		if sampling.IsRecorded {
			spec.Split = string(placement.SplitLayers)
		}
		in, err := w.newInputs(&Plan{}, &spec, nil)
		if err != nil {
			return nil, err
		}
		placed := &planner.Placed{Machines: w.listMachines(p.Machine), Baseline: w.comfyUIBaseline(in)}
		if packed := in.table.discrete[formPacked]; packed.Weights() < placed.Baseline.Stored.Weights() {
			placed.Baseline.Stored = packed // ComfyUI casts the weights of a file in f32.
		}
		placed.Forms, _ = (&Proposal{state: w, in: in, spec: spec}).forms()
		return placed, nil
	}
	return routes.Model{
		ID: m.ID, Partner: partner, Usual: planner.UsualRequest(params, path.Base(m.Name)), Describe: describe,
		IsVideo: hasFrames && !m.Graph.HasCaches(), // A causal model's forward has only one chunk of the frames.
	}
}

// describeRecorded returns a model whose problems come from its assumed sizes, because it has no graph yet.
func (p Prompt) describeRecorded(s Snapshot, m PromptModel, sampling routes.Sampling) routes.Model {
	describe := func(words map[string]int64) (*planner.Placed, error) {
		const framesPerLatent, maxWidth = 4, 1 << 20
		latentFrames := 1 + (max(1, words["frames"])-1)/framesPerLatent
		sideBySide := map[string]int64{"width": min(latentFrames*words["width"], maxWidth), "height": words["height"]}
		tables := m.Recorded.Defaults(whatif.Tables{
			Workload: planner.FormatWorkload(sideBySide), DType: sampling.DType, Stored: cmp.Or(sampling.Stored, m.Stored),
		})
		w := newIdleReconciler(s)
		source := planner.Offline{Model: m.Recorded, Arithmetic: arithmetic.Settings{Precision: kernels.ComfyUI}}
		source.Constraints.Numerics = placement.NumericsStable
		source.Constraints.SetSplit(placement.SplitLayers)
		for i := range w.nodes {
			source.Cluster.Nodes = append(source.Cluster.Nodes, w.recordingNode(&w.nodes[i], m.ID, tables.DType, p.Machine))
		}
		source.Cluster.Links = w.partitionLinks(source.Cluster.Nodes)
		placed, err := source.Describe(tables)
		if err != nil {
			return nil, err
		}
		placed.Machines = w.listMachines(p.Machine)
		placed.Baseline.Nodes = placed.Machines
		return placed, nil
	}
	return routes.Model{ID: m.ID, Usual: m.Recorded.Usual(), IsVideo: m.IsRough, IsRough: m.IsRough, Describe: describe}
}

// recordingNode returns a node as a recorded model can use it, with the memory that operators' deployments leave.
func (w *reconciler) recordingNode(n *Node, file string, dtype placement.DType, client *ClientMachine) placement.Node {
	out := n.Inventory()
	out.HasClient, out.HasModel = client.isLocal(n), w.holderOf(file, n.ID) != nil
	out.AllowsPerDevice = true
	inputsOfNoPlan := &inputs{spec: &Spec{}}
	use := w.usedByOthers(n.ID, inputsOfNoPlan)
	out.RAM = max(0, out.RAM-bytesIn(use.host))
	out.Lend = min(out.Lend, out.RAM)
	out.Devices = slices.DeleteFunc(out.Devices, func(d placement.Device) bool { return n.device(d.ID).RecordingVersion == 0 })
	for i, d := range out.Devices {
		d.Allocatable = max(0, d.Allocatable-bytesIn(use.devices[d.ID]))
		if device := n.device(d.ID); device.isDiscrete() {
			d.Allocatable = max(0, d.Allocatable-bytesIn(device.Overhead))
		}
		out.Devices[i] = arithmetic.WithRatesFor(d, dtype)
	}
	out.Rejected = cmp.Or(out.Rejected, n.cordonReason(inputsOfNoPlan))
	if out.Rejected.Kind == "" && w.nodeQuarantine(n) != nil {
		out.Rejected.Kind = ReasonUnreachable
	}
	return out
}

// listMachines returns the nodes with all their memory, and with the plain rates of every dtype.
func (w *reconciler) listMachines(client *ClientMachine) (machines []placement.Node) {
	for i := range w.nodes {
		machine := w.nodes[i].Inventory()
		machine.HasClient = client.isLocal(&w.nodes[i])
		machines = append(machines, machine)
	}
	return machines
}

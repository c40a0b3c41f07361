// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package workflow

import (
	"cmp"
	"slices"
	"strings"

	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/recording"
	"github.com/distorch/distorch/placement"
)

// Cluster is a diffusion model's plan with the machines that it was made for.
type Cluster struct {
	Problem placement.Problem // its nodes have the free memory, and the rates of the model's kernels
	Plan    *placement.Plan
	Stored  placement.Model // the block table with the weights as they are in the file
	// Replan returns the model's fastest plan after an edit of the problem.
	Replan func(edit func(*placement.Problem)) (*placement.Plan, error)
	// ReplanStored is Replan with the weights as they are in the file. It is nil if the model has no other form.
	ReplanStored func(edit func(*placement.Problem)) (*placement.Plan, error)
	// Machines are the same nodes with all their memory, and with the plain rates of every dtype.
	Machines []placement.Node
	IsPair   bool // a second model with the same plan computes half of the steps

	Holders   []string        // labels of the nodes that have the model's file; nil: only ComfyUI's is assumed to
	FileBytes placement.Bytes // 0: the size of the stored weights
}

// problem returns the workflow of the parts that have a table.
func (c Cluster) problem(tables map[Role]placement.Model, steps int) Problem {
	p := Problem{Memory: map[Device]placement.Bytes{}, RAM: map[string]placement.Bytes{}}
	seconds := map[Device]float64{}
	for _, n := range c.Problem.Nodes {
		exclude := c.Problem.Constraints.Exclude
		n = n.WithoutExcluded(exclude)
		if n.Rejected.Kind != "" || slices.Contains(exclude, string(n.ID)) || slices.Contains(exclude, n.Label()) {
			continue
		}
		p.RAM[n.Label()] = n.RAM
		for _, d := range n.Devices {
			key := Device{n.Label(), d.ID}
			p.Memory[key] = d.Allocatable - max(d.Reserve, c.Problem.Constraints.Reserve)
			if s, hasRate := d.ComputeSeconds(c.Problem.Model); hasRate && (isGPU(d) || !slices.ContainsFunc(n.Devices, isGPU)) {
				p.Devices, seconds[key] = append(p.Devices, key), s
			}
		}
	}
	slices.SortStableFunc(p.Devices, func(a, b Device) int { return cmp.Compare(seconds[a], seconds[b]) })
	if slices.ContainsFunc(c.Problem.Nodes, func(n placement.Node) bool { return n.HasClient }) {
		p.Speed = map[Device]float64{}
		for d, s := range seconds {
			p.Speed[d] = 1 / s
		}
	}
	diffusion := Part{Role: Diffusion, Calls: steps, Place: c.placeDiffusion}
	if stored := c; c.ReplanStored != nil {
		stored.Replan = c.ReplanStored
		diffusion.PlaceStored = stored.placeDiffusion
	}
	if p.Parts = []Part{diffusion}; len(tables) > 1 {
		var largest placement.Bytes
		for _, d := range p.Devices {
			largest = max(largest, p.Memory[d])
		}
		p.Parts = []Part{c.part(TextEncoder, tables[TextEncoder]), diffusion, c.part(VAE, tiled(tables[VAE], largest))}
		const operationsPerLayer = 42 // counted on CLIP-L
		p.Parts[0].Recording = recording.RecordSeconds(operationsPerLayer * tables[TextEncoder].Blocks())
	}
	return p
}

// placeDiffusion implements [Part.Place] for the diffusion model.
func (c Cluster) placeDiffusion(devices []Device) (Option, bool) {
	plan, err := c.Plan, error(nil)
	if devices != nil {
		plan, err = c.Replan(func(q *placement.Problem) { q.Nodes = restrict(q.Nodes, devices) })
	}
	hasMembers := func(s placement.Stage) bool { return len(s.Members) > 0 }
	if err == nil && plan != nil && c.IsPair && c.ReplanStored != nil && plan.StateBits == 0 && slices.ContainsFunc(plan.Stages, hasMembers) {
		// The coordinator does not dequantise a pair that it has to swap.
		plan, err = c.ReplanStored(func(q *placement.Problem) { q.Nodes = restrict(q.Nodes, devices) })
	}
	o, fits := c.option(plan, err)
	o.IsRemote = fits && IsRemote(plan, c.Problem.Nodes)
	if fits {
		o.groupSwap = c.groupSwapSeconds(plan)
	}
	if c.IsPair {
		o.Reload = 2 * o.groupSwap
	}
	return o, fits
}

// placeReplica places a copy of the diffusion model on one device. The time of a call includes its fixed cost.
func (c Cluster) placeReplica(d Device) (Option, bool) {
	o, fits := c.option(c.Replan(func(q *placement.Problem) { q.Nodes = restrict(q.Nodes, []Device{d}) }))
	o.Call += callSeconds
	return o, fits
}

func isGPU(d placement.Device) bool { return d.Kind == placement.KindGPU }

// tiled returns a VAE's table with activations that fit into a device's memory. ComfyUI decodes in tiles if they do
// not. The work of the tiles' overlap is not counted.
func tiled(vae placement.Model, memory placement.Bytes) placement.Model {
	if vae.Runs = slices.Clone(vae.Runs); vae.Weights()+vae.Runs[0].Block.Scratch > memory {
		vae.Runs[0].Block.Scratch = max(0, memory-vae.Weights()) / 2
	}
	return vae
}

// part returns a model that is called once per image. Every node is assumed to have its file.
func (c Cluster) part(role Role, m placement.Model) Part {
	nodes := slices.Clone(c.Problem.Nodes)
	for i := range nodes {
		n := &nodes[i]
		n.HasModel, n.Devices = true, slices.Clone(n.Devices)
		for k := range n.Devices {
			d := &n.Devices[k]
			if _, plain, found := find(c.Machines, Device{n.Label(), d.ID}); found {
				d.Rates, d.Memory, d.MultipliesQuantised = plain.Rates, plain.Memory, false
				d.DequantiseRate = encoderDequantiseRate(plain, plain.KernelRates[string(kernels.Dequantise)] > 0)
			}
		}
	}
	given := c.Problem.Constraints
	constraints := placement.Constraints{Exclude: given.Exclude, Reserve: given.Reserve, MaxPipelines: 1, MaxDegree: 1}
	return Part{Role: role, Calls: 1, Place: func(devices []Device) (Option, bool) {
		p := placement.Problem{Model: m, Nodes: restrict(nodes, devices), Links: c.Problem.Links, Constraints: constraints}
		p.Budget = c.Problem.Budget
		return c.option(placement.Place(p, placement.Options{SkipLosses: true}))
	}}
}

// find returns a device and its node.
func find(nodes []placement.Node, want Device) (node placement.Node, device placement.Device, found bool) {
	for _, n := range nodes {
		for _, d := range n.Devices {
			if (Device{n.Label(), d.ID}) == want {
				return n, d, true
			}
		}
	}
	return node, device, false
}

// restrict returns the nodes that have some of the devices, with only those. Nil devices allow all. A node with the
// client always remains, because its link limits the others.
func restrict(nodes []placement.Node, devices []Device) (out []placement.Node) {
	for _, n := range nodes {
		n.Devices = slices.DeleteFunc(slices.Clone(n.Devices), func(d placement.Device) bool {
			return devices != nil && !slices.Contains(devices, Device{n.Label(), d.ID})
		})
		if len(n.Devices) == 0 {
			n.Rejected, n.Lend = placement.Reason{Kind: placement.ReasonExcluded}, 0
		}
		if len(n.Devices) > 0 || n.HasClient {
			out = append(out, n)
		}
	}
	return out
}

// option converts the result of a placement.
func (c Cluster) option(plan *placement.Plan, err error) (Option, bool) {
	if err != nil || plan == nil {
		return Option{}, false
	}
	o, canBeInRAM := NewOption(plan), true
	for _, s := range plan.Stages {
		use := Use{Device: Device{s.Name, s.Device}, Peak: s.Peak, RAMCopy: s.Weights}
		var others []Use
		for _, m := range s.Members[min(1, len(s.Members)):] {
			others = append(others, Use{Device: Device{m.Name, m.Device}, Peak: m.Peak})
		}
		for _, id := range s.Devices[min(1, len(s.Devices)):] {
			rank := Device{s.Name, id}
			if node, device, isRemote := strings.Cut(id, "/"); isRemote {
				rank = Device{node, device}
			}
			others = append(others, Use{Device: rank, Peak: s.Peak})
		}
		for _, t := range s.Tiers {
			switch t.Kind {
			case placement.TierRAM:
				use.RAM += t.Bytes
			case placement.TierDonor:
				others = append(others, Use{Device: Device{s.Name, t.Where}, Peak: t.Bytes})
			case placement.TierRemote:
				canBeInRAM = false
			case placement.TierDevice, placement.TierDisk:
			}
		}
		_, d, _ := find(c.Problem.Nodes, use.Device)
		if canBeInRAM = canBeInRAM && len(others) == 0 && d.HostToDevice > 0; canBeInRAM {
			o.FromRAM = max(o.FromRAM, float64(s.Weights)/d.HostToDevice)
		}
		o.Uses = append(append(o.Uses, use), others...)
	}
	if !canBeInRAM {
		o.FromRAM = 0
	}
	return o, true
}

// IsRemote reports whether one of the nodes has the client, and a plan has no stage there.
func IsRemote(plan *placement.Plan, nodes []placement.Node) (isRemote bool) {
	for _, n := range nodes {
		if n.HasClient && slices.ContainsFunc(plan.Stages, func(s placement.Stage) bool { return s.Node == n.ID }) {
			return false
		}
		isRemote = isRemote || n.HasClient
	}
	return isRemote
}

// NewOption returns an option with a plan's times. The caller adds its memory and the time to return from RAM.
func NewOption(plan *placement.Plan) Option {
	o := Option{Call: plan.StepSeconds, Transfer: plan.Parts.Hops, FromDisk: plan.LoadSeconds, IsReplicated: len(plan.Pipelines) > 1}
	forwards := 1.0 // that a stage computes in one call
	if plan.Objective == string(placement.ObjectivePair) && len(plan.Pipelines) < 2 {
		forwards = 2
	}
	for _, s := range plan.Stages {
		o.Class = cmp.Or(o.Class, s.Class)
		busy := forwards * (s.Compute + s.DequantiseSeconds + s.Stall)
		if len(s.Members) > 0 { // they also wait for each other
			busy, o.IsGroup = o.Call-o.Transfer, len(plan.Stages) == 1
		}
		o.Busy = min(o.Call, max(o.Busy, busy))
	}
	return o
}

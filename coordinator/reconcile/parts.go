// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"cmp"
	"maps"
	"path"
	"slices"

	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner"
	"github.com/distorch/distorch/placement/planner/workflow"
)

// partPlacement restricts a cache entry to the devices that suit its workflow. Nil restricts nothing.
//
// The workflow of an entry consists of it and the most recently used entry of each other role whose excludes leave them
// a common device. The restriction applies when the entry is placed or returns from RAM. A resident part is never moved
// for it, so each part moves at most once, after an eviction that its old place has caused.
type partPlacement struct {
	only      []workflow.Device // nil: all devices
	excluded  []workflow.Device
	note      string // for the plan
	rejection string // why other nodes are not used; empty: a whole image is slower there
	isStored  bool   // the weights are not dequantised at load, so that other parts fit beside them
}

func (n *Node) label() string { return cmp.Or(n.Name, n.ID) }

func (p *partPlacement) isRestricted() bool { return p != nil && len(p.only)+len(p.excluded) > 0 }

// allows reports whether the entry may use a device.
func (p *partPlacement) allows(n *Node, device string) bool {
	d := workflow.Device{Node: n.label(), ID: device}
	return p == nil || (p.only == nil || slices.Contains(p.only, d)) && !slices.Contains(p.excluded, d)
}

// allowing returns a restriction that also allows the devices of a plan, which may be nil.
func (p *partPlacement) allowing(kept *Plan) *partPlacement {
	if kept == nil || !p.isRestricted() {
		return p
	}
	out := &partPlacement{only: slices.Clone(p.only), excluded: slices.Clone(p.excluded), note: p.note, isStored: p.isStored}
	for _, s := range kept.assignments() {
		for _, id := range s.devices() {
			d := workflow.Device{Node: cmp.Or(s.Name, s.Node), ID: id}
			out.excluded = slices.DeleteFunc(out.excluded, func(o workflow.Device) bool { return o == d })
			if out.only != nil {
				out.only = append(out.only, d)
			}
		}
	}
	return out
}

// reason returns why the entry must not compute on a node, or the zero reason.
func (p *partPlacement) reason(n *Node) placement.Reason {
	if !p.isRestricted() || slices.ContainsFunc(n.computingDevices(), func(d *Device) bool { return p.allows(n, d.Name) }) {
		return placement.Reason{}
	}
	if p.rejection != "" {
		return placement.Reason{Kind: placement.ReasonNumerics, Detail: p.rejection}
	}
	return placement.Reason{Kind: placement.ReasonSlower, Detail: "a whole image, with text encoder and VAE, is faster with this model elsewhere"}
}

// notes returns the explanation for a plan.
func (p *partPlacement) notes() []string {
	if p == nil || p.note == "" {
		return nil
	}
	return []string{p.note}
}

// computingDevices returns a node's GPUs, or its CPU if it has none.
func (n *Node) computingDevices() []*Device {
	var gpus, cpus []*Device
	for i := range n.Devices {
		if d := &n.Devices[i]; d.Kind == "" || d.Kind == cpu {
			cpus = append(cpus, d)
		} else {
			gpus = append(gpus, d)
		}
	}
	if len(gpus) == 0 {
		return cpus
	}
	return gpus
}

// role returns a deployment's task in a workflow.
func (s *Spec) role() workflow.Role {
	if s.Recorded == nil {
		return workflow.Diffusion
	}
	return workflow.Role(s.Recorded.Part)
}

// isMisplaced reports whether a plan computes on a device that its workflow does not give it.
func (w *reconciler) isMisplaced(spec *Spec, p *Plan) bool {
	part := w.partPlacementOf(spec)
	return slices.ContainsFunc(p.assignments(), func(s Stage) bool { return !part.allows(w.node[s.Node], s.Device) })
}

// partPlacementOf returns the restriction of a deployment, which is computed once per Step.
func (w *reconciler) partPlacementOf(spec *Spec) *partPlacement {
	if w.parts == nil || spec.Cache == nil || spec.isManual() || len(spec.Pins) > 0 {
		return nil
	}
	p, isKnown := w.parts[spec.Name]
	if !isKnown {
		p = w.placePart(spec)
		w.parts[spec.Name] = p
	}
	return p
}

// placePart places the workflow of a cache entry, and returns the entry's part of the result.
func (w *reconciler) placePart(spec *Spec) *partPlacement {
	specs := w.workflowOf(spec)
	if specs == nil {
		return nil
	}
	problem := w.withoutWorkflow(specs).workflowProblem(specs)
	choosesForm := spec.role() == workflow.Diffusion && loadedPlan(spec, w.stored[spec.Name].beforeEviction()) == nil
	if len(problem.Devices) == 0 || len(problem.Devices) == 1 && !choosesForm {
		return nil
	}
	d := workflow.Place(problem)
	if d == nil || len(problem.Devices) == 1 && !d.Chosen.KeepsWeightsStored() {
		return nil
	}
	out := &partPlacement{note: "placed with the other parts of its workflow (" + d.Chosen.String() + "): " + d.Reason()}
	own := d.Chosen.DevicesOf(spec.role())
	isOwn := func(d workflow.Device) bool { return slices.Contains(own, d) }
	if spec.role() != workflow.Diffusion {
		if !d.Chosen.Equal(d.Baseline) {
			out.only = own
		}
		out.excluded = slices.DeleteFunc(d.ForReplicas, isOwn)
		return out
	}
	// It may still use devices that the decision leaves idle, so that it need not wait for another workflow's GPU.
	others := slices.Concat(d.Chosen.DevicesOf(workflow.TextEncoder), d.Chosen.DevicesOf(workflow.VAE), d.Spread.DevicesOf(workflow.Diffusion), d.ForReplicas)
	out.excluded, out.isStored = slices.DeleteFunc(others, isOwn), d.Chosen.KeepsWeightsStored()
	return out
}

// workflowOf returns the parts of a cache entry's workflow in the order of their use. It returns nil unless there are
// a diffusion model, a further part and a GPU with its own memory.
func (w *reconciler) workflowOf(spec *Spec) (specs []*Spec) {
	latest := map[workflow.Role]*Spec{}
	for i := range w.specs {
		s, p := &w.specs[i], w.stored[w.specs[i].Name]
		if s.Cache == nil || s.Name == s.Pair || p != nil && p.Infeasible != "" || !w.mayShareDevice(s, spec) {
			continue
		}
		if other := latest[s.role()]; other == nil || s.Cache.LastUsed > other.Cache.LastUsed {
			latest[s.role()] = s
		}
	}
	latest[spec.role()] = spec
	for _, role := range workflow.Roles() {
		if s := latest[role]; s != nil {
			specs = append(specs, s)
		}
	}
	if len(specs) < 2 || latest[workflow.Diffusion] == nil || !slices.Contains(specs, spec) || !w.hasDiscreteGPU() {
		return nil
	}
	return specs
}

// withoutWorkflow returns a copy of the reconciler in which only operators' deployments and the busy entries of other
// workflows hold memory. The copy restricts no deployment.
func (w *reconciler) withoutWorkflow(specs []*Spec) *reconciler {
	out := w.withoutEntries(nil)
	out.parts = nil
	for i := range w.specs {
		if s := &w.specs[i]; s.Cache != nil { // the caller may be in the middle of a tentative eviction
			delete(out.next, s.Name)
		}
	}
	for _, e := range out.loadedEntries(nil) {
		if !e.isBusy() || slices.ContainsFunc(specs, func(s *Spec) bool { return s.entryKey() == e.specs[0].entryKey() || w.isOtherFormOf(e, s) }) {
			out.unload(e, "")
		}
	}
	return out
}

func (w *reconciler) hasDiscreteGPU() bool {
	return slices.ContainsFunc(w.nodes, func(n Node) bool { return slices.ContainsFunc(n.computingDevices(), (*Device).isDiscrete) })
}

// workflowProblem describes the parts and the free memory of the cluster.
func (w *reconciler) workflowProblem(specs []*Spec) workflow.Problem {
	p := workflow.Problem{Memory: map[workflow.Device]placement.Bytes{}, RAM: map[string]placement.Bytes{}}
	var plans []*Plan
	for i := range w.specs {
		if plan := w.plan(w.specs[i].Name); plan != nil {
			plans = append(plans, plan)
		}
	}
	speed := map[workflow.Device]float64{}
	for i := range w.nodes {
		n := &w.nodes[i]
		used := w.usedByPlans(n.ID, plans...)
		p.RAM[n.label()] = bytesIn(saturatingSub(n.hostMemory(), used.host))
		for _, d := range n.computingDevices() {
			key := workflow.Device{Node: n.label(), ID: d.Name}
			p.Memory[key] = bytesIn(saturatingSub(n.memory(d), used.devices[d.Name]))
			for _, r := range d.Rates {
				speed[key] = max(speed[key], r.Linear)
			}
			if !n.Cordoned && n.Pause == nil && w.nodeQuarantine(n) == nil {
				p.Devices = append(p.Devices, key)
			}
		}
	}
	slices.SortStableFunc(p.Devices, func(a, b workflow.Device) int { return cmp.Compare(speed[b], speed[a]) })
	if slices.ContainsFunc(w.nodes, func(n Node) bool { return specs[0].ComfyUI.isLocal(&n) }) {
		p.Speed = speed
	}
	for _, spec := range specs {
		p.Parts = append(p.Parts, workflow.Part{
			Role: spec.role(), Calls: w.callsPerImage(spec),
			Place:       func(devices []workflow.Device) (workflow.Option, bool) { return w.partOption(spec, devices, false) },
			PlaceStored: func(devices []workflow.Device) (workflow.Option, bool) { return w.partOption(spec, devices, true) },
		})
	}
	return p
}

// callsPerImage returns the usual number of steps for a diffusion model, and 1 for other parts.
func (w *reconciler) callsPerImage(spec *Spec) int {
	m := w.model[spec.Model]
	if m == nil || spec.role() != workflow.Diffusion {
		return 1
	}
	var loras []string
	for _, l := range spec.LoRAs {
		loras = append(loras, l.Name)
	}
	params, _ := families.Params(m.Arch, m.Params) // nil for a file of no known family
	return planner.UsualRequest(params, path.Base(m.Name), loras...).Steps
}

// partOption places a part on some devices, or on any if devices is nil. isStored selects the smaller of two weight
// forms, and fails for a part that has only one.
func (w *reconciler) partOption(spec *Spec, devices []workflow.Device, isStored bool) (workflow.Option, bool) {
	now := w.stored[spec.Name]
	out := draftPlan(spec, w.excludedNodes(spec, now))
	in, err := w.newInputs(&out, spec, out.Barred)
	if err != nil || isStored && len(in.forms()) == 1 {
		return workflow.Option{}, false
	}
	if in.isTrial = true; !spec.isManual() && len(spec.Pins) == 0 {
		in.part = &partPlacement{only: devices, isStored: isStored}
	}
	placed, problem, err := w.fitAroundPartitions(&out, in)
	if err != nil {
		return workflow.Option{}, false
	}
	if w.prefersOnDemand(spec, &out) {
		return w.partOption(spec, w.clientDevices(in), isStored)
	}
	o := workflow.NewOption(placed)
	o.Uses, o.Move = w.usesOf(&out), out.Forecast.Load
	o.IsRemote = spec.role() == workflow.Diffusion && workflow.IsRemote(placed, problem.Nodes)
	if w.supportsRAMCopy(&out) {
		for _, s := range out.Stages {
			if rate := w.node[s.Node].device(s.Device).HostToDevice; rate > 0 {
				o.FromRAM = max(o.FromRAM, float64(s.Forecast.RAMCopyBytes)/rate)
			}
		}
	}
	if loaded := now.beforeEviction(); loaded != nil && hasSameDevices(loaded, &out) {
		o.Move = 0
	}
	return o, true
}

// usesOf returns the memory that a plan takes. Both models of a pair are resident on a device that can hold them.
func (w *reconciler) usesOf(p *Plan) (uses []workflow.Use) {
	for _, id := range p.nodes() {
		n, used := w.node[id], w.usedByPlans(id, p)
		for _, name := range slices.Sorted(maps.Keys(used.devices)) {
			use := workflow.Use{Device: workflow.Device{Node: n.label(), ID: name}, Peak: bytesIn(used.devices[name]), RAM: bytesIn(used.host)}
			for _, s := range p.Stages {
				if s.Node == id && s.Device == name {
					use.RAMCopy += bytesIn(s.Forecast.RAMCopyBytes)
				}
			}
			if p.Pair != "" && 2*used.devices[name] <= n.memory(n.device(name)) {
				use.Peak *= 2
			}
			uses, used.host = append(uses, use), 0
		}
	}
	return uses
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"slices"

	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner"
	"github.com/distorch/distorch/placement/planner/arithmetic"
	"github.com/distorch/distorch/placement/planner/workflow"
)

// maxComparedNodes is the size of a cluster up to which a plan has ComfyUI's forecast for every node.
const maxComparedNodes = 8

// ClientMachine is the machine on which a client's ComfyUI runs. Nil means that it is not known.
type ClientMachine struct {
	Nodes          []string // names of the agents on it
	HasCoordinator bool     // the client's coordinator runs there too
	Devices        []string // NODE/DEVICE of the GPUs that ComfyUI itself uses; empty: not known
}

// Has reports whether the named node runs on the machine.
func (m *ClientMachine) Has(name string) bool { return m != nil && slices.Contains(m.Nodes, name) }

// isLocal reports whether a forward reaches a node without the network. Every forward passes through the coordinator,
// so ComfyUI, the coordinator and the node must be on one machine.
func (m *ClientMachine) isLocal(n *Node) bool { return m.Has(n.Name) && m.HasCoordinator }

// preferClientMachine moves the new plan of a cache entry to the devices of ComfyUI's machine, unless it has the gain
// that [workflow.Option.RequiredGain] asks for. It changes out and in, and returns the chosen plan with its problem.
func (w *reconciler) preferClientMachine(out *Plan, in *inputs, best *placement.Plan, problem placement.Problem) (*placement.Plan, placement.Problem) {
	spec := in.spec
	if spec.Cache == nil || spec.isManual() || len(spec.Pins) > 0 || in.keep != nil || spec.forcesGroup() {
		return best, problem
	}
	o := workflow.NewOption(best)
	o.Uses, o.IsRemote = w.usesOf(out), workflow.IsRemote(best, problem.Nodes)
	home := &partPlacement{only: w.clientDevices(in), note: "placed on ComfyUI's machine, because other machines would gain too little"}
	home.isStored = in.part != nil && in.part.isStored
	isReplicated := w.prefersOnDemand(spec, out)
	if isReplicated {
		home.note = "placed on ComfyUI's machine; other machines get replicas for guidance, batches and queues"
	}
	if o.RequiredGain() == 1 && !isReplicated || home.only == nil {
		return best, problem
	}
	plan, restricted := *out, *in
	restricted.withheld, restricted.part = newWithheldByForm(), home
	local, localProblem, err := w.fitAroundPartitions(&plan, &restricted)
	if err != nil || !isReplicated && local.StepSeconds > o.RequiredGain()*best.StepSeconds {
		return best, problem
	}
	*out, *in = plan, restricted
	return local, localProblem
}

// prefersOnDemand reports whether a plan has equal pipelines on GPUs of ComfyUI's machine and of others. On-demand
// replicas are as fast as the latter. Unlike them, they survive an eviction and give way to the next model's replicas.
func (w *reconciler) prefersOnDemand(spec *Spec, p *Plan) bool {
	isLocal := func(s Stage) bool { return spec.ComfyUI.isLocal(w.node[s.Node]) }
	return w.mayHaveReplicas(spec, p) && w.supportsRAMCopy(p) && len(p.Pipelines()) == len(p.Stages) && !p.IsGrouped() &&
		slices.ContainsFunc(p.Stages, isLocal) && slices.ContainsFunc(p.Stages, func(s Stage) bool { return !isLocal(s) })
}

// clientDevices returns the devices of ComfyUI's machine that a deployment may use, or nil.
func (w *reconciler) clientDevices(in *inputs) (devices []workflow.Device) {
	for i := range w.nodes {
		n := &w.nodes[i]
		for _, d := range n.computingDevices() {
			if in.spec.ComfyUI.isLocal(n) && in.part.allows(n, d.Name) && !in.spec.excludesDevice(n, d.Name) {
				devices = append(devices, workflow.Device{Node: n.label(), ID: d.Name})
			}
		}
	}
	return devices
}

// withClientMachine returns options that compare a plan with ComfyUI on its real machine, if that machine is known.
func (w *reconciler) withClientMachine(opt planner.Options, m *ClientMachine) planner.Options {
	if m == nil {
		return opt
	}
	for i := range w.nodes {
		n := &w.nodes[i]
		if m.Has(n.Name) && (opt.ComfyUINode == "" || slices.ContainsFunc(n.computingDevices(), (*Device).isDiscrete)) {
			opt.ComfyUINode = n.ID
		}
	}
	opt.ComfyUIHasNoAgent = opt.ComfyUINode == ""
	return opt
}

// comfyUIForwards returns [Plan.ComfyUIForwards]. ComfyUIs on several machines may share a deployment, so it covers
// every node of a small cluster.
func comfyUIForwards(b arithmetic.Baseline, m *ClientMachine) (seconds map[string]float64) {
	for _, n := range b.Nodes {
		if len(b.Nodes) > maxComparedNodes && !m.Has(n.Name) {
			continue
		}
		if alone, _ := b.OnNode(n.ID).Compare(placement.Objective{}, 1); alone != nil {
			if seconds == nil {
				seconds = map[string]float64{}
			}
			seconds[n.Label()] = alone.StepSeconds
		}
	}
	return seconds
}

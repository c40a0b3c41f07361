// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planner

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/distorch/distorch/placement"
)

// machine is a part of a cluster that can run a copy of the model by itself: a node, or one GPU if the cluster has
// only one usable node.
type machine struct {
	name    string
	node    placement.NodeID
	forward float64         // seconds of one forward
	step    *placement.Plan // the best plan for one step; nil if the model does not fit
	queue   float64         // seconds between two forwards of a queue
}

// usableNodes returns the nodes that a plan may compute on.
func usableNodes(p placement.Problem) []placement.Node {
	var nodes []placement.Node
	for _, n := range p.Nodes {
		nodes = append(nodes, n.WithoutExcluded(p.Constraints.Exclude))
	}
	return slices.DeleteFunc(nodes, func(n placement.Node) bool {
		excluded := slices.Contains(p.Constraints.Exclude, string(n.ID)) || slices.Contains(p.Constraints.Exclude, n.Label())
		return excluded || n.Rejected.Kind != "" || !n.HasModel || len(n.Devices) == 0
	})
}

func isGPU(d placement.Device) bool { return d.Kind == placement.KindGPU }

// splitMachines returns the names of a cluster's machines, and each of them as a node.
func splitMachines(p placement.Problem) (names []string, nodes []placement.Node) {
	usable := usableNodes(p)
	for _, n := range usable {
		gpus := slices.DeleteFunc(slices.Clone(n.Devices), func(d placement.Device) bool { return !isGPU(d) })
		if len(usable) > 1 || len(gpus) < 2 {
			names, nodes = append(names, n.Label()), append(nodes, n)
			continue
		}
		for _, gpu := range gpus {
			n.Devices = []placement.Device{gpu}
			names, nodes = append(names, n.Label()+"/"+gpu.ID), append(nodes, n)
		}
	}
	return names, nodes
}

// placeMachines plans the model on each machine alone. The result is ordered by the time of a step, and machines that
// cannot hold the model come last.
func (c *comparison) placeMachines() []machine {
	forms := make([][]placement.Node, len(c.base.Forms)) // free memory depends on the weight form
	var names []string
	for i, p := range c.base.Forms {
		names, forms[i] = splitMachines(p)
	}
	var out []machine
	known := map[string]machine{}
	for i, name := range names {
		key := hardwareKey(forms[len(forms)-1][i])
		m, ok := known[key]
		if !ok {
			alone := slices.Clone(c.base.Forms)
			for form := range alone {
				alone[form].Nodes, alone[form].Links = forms[form][i:i+1], nil
			}
			m = c.placeMachine(alone)
			known[key] = m
		}
		m.name, m.node = name, forms[0][i].ID
		out = append(out, m)
	}
	slices.SortStableFunc(out, func(a, b machine) int {
		if a.step == nil || b.step == nil {
			return cmp.Compare(b.forward, a.forward) // forward is 0 without a plan
		}
		return cmp.Compare(a.step.StepSeconds, b.step.StepSeconds)
	})
	return out
}

// placeMachine plans forms that have a single node.
func (c *comparison) placeMachine(forms []placement.Problem) machine {
	place := func(kind placement.ObjectiveKind) *placement.Plan {
		plan, _ := placeForms(forms, c.restrict(kind, placement.SplitAuto, 0)) // nil says enough: it does not fit
		return plan
	}
	step := place(c.objective)
	if step == nil {
		return machine{}
	}
	m := machine{step: step, forward: step.StepSeconds, queue: step.StepSeconds / c.forwards}
	if c.objective != placement.ObjectiveLatency {
		m.forward = cmp.Or(place(placement.ObjectiveLatency), step).StepSeconds
	}
	if queue := place(placement.ObjectiveThroughput); queue != nil {
		m.queue = min(m.queue, queue.StepSeconds)
	}
	return m
}

// hardwareKey is equal for nodes that differ only in the names of the node and its devices.
func hardwareKey(n placement.Node) string {
	n.ID, n.Name, n.Devices = "", "", slices.Clone(n.Devices)
	for i := range n.Devices {
		n.Devices[i].ID = ""
	}
	return fmt.Sprint(n)
}

// Nodes returns the names of the nodes that compute or hold weights in a plan, in the order of its stages.
func Nodes(plan *placement.Plan) []string {
	var names []string
	add := func(name string, tiers []placement.Tier) {
		names = append(names, name)
		for _, t := range tiers {
			if t.Kind == placement.TierRemote && t.Bytes > 0 {
				names = append(names, t.Where)
			}
		}
	}
	for _, s := range plan.Stages {
		if len(s.Island) == 0 { // an island's stage is named after the island
			add(s.Name, s.Tiers)
		}
		for _, m := range s.Members {
			add(m.Name, m.Tiers)
		}
		for _, seat := range s.Assignments {
			add(seat.Name, nil)
		}
		for _, id := range s.Island {
			if len(s.Assignments) == 0 {
				add(string(id), nil) // an island of a cluster file
			}
		}
	}
	seen := map[string]bool{}
	return slices.DeleteFunc(names, func(name string) bool {
		was := seen[name]
		seen[name] = true
		return was
	})
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner/workflow"
)

// preferLoadedClass keeps a deployment with placement.NumericsOne in its numerics class when a request changes its
// size, LoRAs or block table. Otherwise the earlier requests would give another output when they are repeated.
// If the request does not fit in that class, it returns the best plan, with a note.
func (w *reconciler) preferLoadedClass(out *Plan, in *inputs, best *placement.Plan, problem placement.Problem) (*placement.Plan, placement.Problem) {
	if in.spec.numerics() != placement.NumericsOne || in.before == nil || in.before.isForSpec(in.spec) {
		return best, problem
	}
	loaded := w.deviceClassOf(in, in.before)
	if loaded == "" || loaded == w.deviceClassOf(in, out) {
		return best, problem
	}
	for _, keep := range slices.Compact([]*Plan{in.keep, nil}) {
		plan, restricted := *out, *in
		restricted.keep, restricted.alternates = keep, in.before.ByTurns
		restricted.withheld, restricted.part = newWithheldByForm(), w.restrictToClass(in, loaded)
		if same, sameProblem, err := w.fitAroundPartitions(&plan, &restricted); err == nil && w.deviceClassOf(in, &plan) == loaded {
			*out, *in = plan, restricted
			return same, sameProblem
		}
	}
	out.Notes = append(out.Notes, fmt.Sprintf("the output differs from that of earlier requests, because this one does not fit in their numerics class %s", loaded))
	return best, problem
}

// deviceClassOf returns the numerics class that the first device of a plan has for these inputs, or "" if it has left.
func (w *reconciler) deviceClassOf(in *inputs, p *Plan) string {
	s := &p.Stages[0]
	n := cmp.Or(w.node[s.Node], &Node{})
	if i := slices.IndexFunc(n.Devices, func(d Device) bool { return d.Name == s.Device }); i >= 0 {
		return in.class(&n.Devices[i])
	}
	return ""
}

// restrictToClass returns the restriction to the devices of a numerics class.
func (w *reconciler) restrictToClass(in *inputs, class string) *partPlacement {
	p := &partPlacement{note: "placed in the numerics class of its earlier requests, because --numerics one is set"}
	p.rejection = "it lacks the numerics class of the earlier requests"
	for i := range w.nodes {
		n := &w.nodes[i]
		for _, d := range n.computingDevices() {
			if in.class(d) != class {
				p.excluded = append(p.excluded, workflow.Device{Node: n.label(), ID: d.Name})
			}
		}
	}
	return p
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planner

import (
	"slices"

	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/baselines"
)

// A plan is found in one weight form, but a cluster with other nodes or constraints may prefer the other. So every
// figure about such a cluster considers all forms, as the coordinator does when it really places the model again.

// ImproveLosses updates a plan's forecasts for the loss of each node with the forms that the plan does not use.
func ImproveLosses(plan *placement.Plan, forms []placement.Problem, chosen int) {
	if plan.Forced {
		return
	}
	for form, p := range forms {
		for i := 0; i < len(plan.IfLost) && form != chosen; i++ {
			l, rest := &plan.IfLost[i], p
			rest.Nodes = slices.DeleteFunc(slices.Clone(p.Nodes), func(n placement.Node) bool { return n.ID == l.Node })
			other, err := placement.Place(rest, placement.Options{SkipLosses: true})
			if err == nil && (!l.Continues || other.StepSeconds < l.StepSeconds) {
				*l = placement.Loss{Node: l.Node, Name: l.Name, Continues: true, StepSeconds: other.StepSeconds}
			}
		}
	}
}

// placeVariation plans a variation of the placed problem in every form. A variation with its own model, or with a
// manual placement, is planned as it is.
func (p *Placed) placeVariation(v placement.Problem) (*placement.Plan, error) {
	if len(p.Forms) < 2 || v.Model.Weights() != p.Problem.Model.Weights() || v.Constraints.Allocation != nil {
		return placement.Place(v, placement.Options{SkipLosses: true})
	}
	plan, _, err := Fastest(len(p.Forms), func(i int) (*placement.Plan, error) {
		return placement.Place(p.inForm(v, p.Forms[i]), placement.Options{SkipLosses: true})
	})
	return plan, err
}

// inForm converts a variation of the placed problem to a form. Forms differ in the model and in the devices' free memory.
func (p *Placed) inForm(v, form placement.Problem) placement.Problem {
	v.Model, v.Batches, v.Nodes = form.Model, form.Batches, slices.Clone(v.Nodes)
	for i := range v.Nodes {
		n := &v.Nodes[i]
		n.Devices = slices.Clone(n.Devices)
		for k := range n.Devices {
			d := &n.Devices[k]
			d.Allocatable = max(0, d.Allocatable+allocatable(form, n.ID, d.ID)-allocatable(p.Problem, n.ID, d.ID))
		}
	}
	return v
}

// allocatable returns a device's free memory in a problem, or 0 if the problem has no such device.
func allocatable(p placement.Problem, node placement.NodeID, device string) placement.Bytes {
	for i := range p.Nodes {
		for k := 0; p.Nodes[i].ID == node && k < len(p.Nodes[i].Devices); k++ {
			if d := &p.Nodes[i].Devices[k]; d.ID == device {
				return d.Allocatable
			}
		}
	}
	return 0
}

// improveBaselines gives each of other programs' rules its best form.
func (p *Placed) improveBaselines(outcomes []baselines.Outcome) error {
	for _, form := range p.Forms {
		if form.Model.Weights() == p.Problem.Model.Weights() {
			continue
		}
		others, err := baselines.Compare(p.inForm(p.Problem, form), p.Plan.StepSeconds)
		if err != nil {
			return err
		}
		for i, o := range others {
			if o.Fits && (!outcomes[i].Fits || o.StepSeconds < outcomes[i].StepSeconds) {
				outcomes[i] = o
			}
		}
	}
	return nil
}

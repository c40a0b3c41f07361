// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planner

import (
	"slices"

	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner/workflow"
	"github.com/distorch/distorch/placement/whatif"
)

// Describe returns the forms, the machines and the baseline of a request. It searches for no plan.
func (s *Offline) Describe(t whatif.Tables) (*Placed, error) {
	forms, baseline, err := s.forms(t, placement.Objective{})
	if err != nil {
		return nil, err
	}
	return &Placed{Forms: forms, Baseline: baseline, Setup: baseline.Setup, Machines: s.Cluster.Nodes}, nil
}

// PlaceInWorkflow places the forms after an edit of each, and returns the plan as the diffusion model of a workflow.
// The edit gets a shallow copy. If no form fits, the result has only the problem of the smallest one.
func (p Placed) PlaceInWorkflow(edit func(*placement.Problem)) (workflow.Cluster, error) {
	p.Forms = slices.Clone(p.Forms)
	for i := range p.Forms {
		edit(&p.Forms[i])
	}
	plan, form, err := Fastest(len(p.Forms), func(i int) (*placement.Plan, error) {
		return placement.Place(p.Forms[i], placement.Options{SkipLosses: true})
	})
	p.Problem, p.Plan = p.Forms[form], plan
	return p.workflowCluster(), err
}

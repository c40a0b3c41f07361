// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"slices"

	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner"
	"github.com/distorch/distorch/placement/report"
)

// Review is the forecast of a running plan by the current measurements. It has details that the
// stored plan lacks, such as the forecast's range.
type Review struct {
	Plan *placement.Plan // the running stages; nil if they cannot be forecast again

	best *planner.Placed // the best plan, which may be another one
}

// ReviewPlan forecasts a deployment's running plan again, which takes up to two searches. It returns
// nil if the deployment has no stages or would not fit now.
func ReviewPlan(s Snapshot, deployment string) *Review {
	defer s.recoverPanic(deployment, nil)
	w := newReconciler(s)
	i := slices.IndexFunc(w.specs, func(s Spec) bool { return s.Name == deployment })
	now := w.stored[deployment]
	if i < 0 || now == nil || len(now.Stages) == 0 {
		return nil
	}
	spec := &w.specs[i]
	blank := draftPlan(spec, w.excludedNodes(spec, now))
	in, err := w.newInputs(&blank, spec, blank.Barred)
	if err != nil {
		return nil
	}
	in.alternates, in.before = now.ByTurns, now
	place := func(restrict func(*inputs)) *Proposal {
		own := *in
		own.withheld = newWithheldByForm()
		restrict(&own)
		p := &Proposal{Plan: blank, state: w, in: &own, spec: *spec}
		p.placed, p.problem, p.Err = w.fitAroundPartitions(&p.Plan, &own)
		return p
	}
	p := place(func(*inputs) {})
	if p.Err != nil {
		return nil
	}
	r := &Review{best: p.describe()}
	r.best.Problem = p.problem
	r.best.Forms, _ = p.forms()
	if best := p.placed; !hasSameStages(&p.Plan, now) {
		p = place(func(in *inputs) { w.restrictTo(in, now, best) })
	}
	if p.Err == nil && hasSameStages(&p.Plan, now) {
		r.Plan = p.placed
	}
	return r
}

// restrictTo makes a search return the stages of a running plan. A partition cannot describe shared
// stages, so for those it only excludes the other nodes.
func (w *reconciler) restrictTo(in *inputs, now *Plan, best *placement.Plan) {
	in.part = nil
	if len(now.assignments()) == len(now.Stages) {
		in.partition, in.stored, in.best = in.table.forecastPartition(now.Stages), now.Stages[0].Stored, best
		return
	}
	used := now.nodes()
	for i := range w.nodes {
		if id := w.nodes[i].ID; !slices.Contains(used, id) {
			in.skippedNodes = append(in.skippedNodes, id)
		}
	}
}

// hasSameStages reports whether two plans give the same blocks to the same devices. The order of a
// stage's members does not matter.
func hasSameStages(a, b *Plan) bool {
	x, y := a.assignments(), b.assignments()
	return len(x) == len(y) && !slices.ContainsFunc(x, func(s Stage) bool {
		return !slices.ContainsFunc(y, func(t Stage) bool {
			return s.Node == t.Node && s.Device == t.Device && s.First == t.First && s.Blocks == t.Blocks
		})
	})
}

// Upgrades returns the changes that would shorten a step of the best plan most. It stops searching
// once shouldStop returns true.
func (r *Review) Upgrades(shouldStop func() bool) ([]report.Gain, error) {
	return r.best.Upgrades(shouldStop)
}

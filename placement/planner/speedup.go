// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planner

import (
	"slices"

	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/report"
)

// Speedup compares a plan with the best single node. Both forecasts come from the same measurements, so the ratios
// stay valid when the measurements are corrected later.
type Speedup struct {
	Node    string  // the name of that node; empty if the model fits on no single node
	Forward float64 // time of one forward on that node, divided by the plan's
	Pair    float64 // the same for two forwards in flight
}

// SpeedupOf compares a plan with the best single node, which may use all of its devices. forms returns the plan's
// problem in each weight form. It is not called if the plan is that node's own.
func SpeedupOf(plan *placement.Plan, forms func() []placement.Problem) Speedup {
	candidates := Nodes(plan) // a smaller weight form may fit on one of them
	if plan.Single.Fits {
		if slices.Equal(candidates, []string{plan.Single.Name}) {
			return Speedup{plan.Single.Name, 1, 1}
		}
		candidates = []string{plan.Single.Name}
	}
	problems, own := forms(), report.NewForecast(plan)
	var out Speedup
	var best *placement.Plan
	for _, name := range candidates {
		alone, err := placeForms(problems, func(p *placement.Problem) {
			p.Nodes = slices.DeleteFunc(slices.Clone(p.Nodes), func(n placement.Node) bool { return n.Label() != name })
			p.Links, p.Groups, p.Constraints.Pins, p.Constraints.Allocation = nil, nil, nil, nil
			p.Constraints.SetSplit(placement.SplitAuto)
		})
		if err == nil && (best == nil || alone.StepSeconds < best.StepSeconds) {
			f := report.NewForecast(alone)
			best, out = alone, Speedup{name, ratio(f.Forward, own.Forward), ratio(f.Pair, own.Pair)}
		}
	}
	return out
}

// ratio returns a/b, or 0 if b is 0.
func ratio(a, b float64) float64 {
	if b == 0 {
		return 0
	}
	return a / b
}

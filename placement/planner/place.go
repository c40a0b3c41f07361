// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planner

import (
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/byhand"
)

// Limits restrict the size of a plan. Zero means no limit.
type Limits struct{ MaxNodes, MaxPipelines, MaxDegree int }

// Apply returns the problem with those limits that its nodes could exceed. Other limits are left out, so that they
// cannot change the search or any figure.
func (l Limits) Apply(p placement.Problem) placement.Problem {
	l.reachableOn(p.Nodes).tighten(&p.Constraints)
	return p
}

// reachableOn returns the limits that a plan on these nodes could exceed.
func (l Limits) reachableOn(nodes []placement.Node) Limits {
	devices := 0
	for _, n := range nodes {
		devices += len(n.Devices)
	}
	below := func(limit, count int) int {
		if limit >= count {
			return 0
		}
		return limit
	}
	return Limits{below(l.MaxNodes, len(nodes)), below(l.MaxPipelines, devices), below(l.MaxDegree, devices)}
}

// tighten lowers the constraints to the limits.
func (l Limits) tighten(c *placement.Constraints) {
	lower := func(have *int, limit int) {
		if limit != 0 && (*have == 0 || limit < *have) {
			*have = limit
		}
	}
	lower(&c.MaxNodes, l.MaxNodes)
	lower(&c.MaxPipelines, l.MaxPipelines)
	lower(&c.MaxDegree, l.MaxDegree)
}

// withoutIdleLimits removes the limits from a problem's constraints that its nodes cannot exceed.
func withoutIdleLimits(p placement.Problem) placement.Problem {
	c := &p.Constraints
	l := Limits{c.MaxNodes, c.MaxPipelines, c.MaxDegree}.reachableOn(p.Nodes)
	c.MaxNodes, c.MaxPipelines, c.MaxDegree = l.MaxNodes, l.MaxPipelines, l.MaxDegree
	return p
}

// Manual is a placement that the user wrote. The zero value leaves the placement to the search.
type Manual struct {
	Allocation  string          // see docs/reference/allocation.md
	Compat      string          // the rules for reading Allocation: empty or distorch2
	VirtualVRAM placement.Bytes // bytes of blocks to offload from the compute device
}

func (m Manual) isSet() bool { return m.Allocation != "" || m.VirtualVRAM > 0 }

// ManualError reports a manual placement that cannot be read or does not fit.
type ManualError struct{ Err error }

func (e *ManualError) Error() string { return e.Err.Error() }

func (e *ManualError) Unwrap() error { return e.Err }

// Place finds the best plan for a problem. It records a manual placement in the problem's constraints.
func Place(p *placement.Problem, m Manual, opt placement.Options) (*placement.Plan, error) {
	if !m.isSet() {
		return placement.Place(*p, opt)
	}
	if isBrowser {
		return nil, errNotInBrowser
	}
	if m.Allocation == "" {
		return placeVirtual(p, m.VirtualVRAM, opt)
	}
	a, _, err := byhand.Read(m.Allocation, m.Compat, p)
	if err != nil {
		return nil, &ManualError{err}
	}
	p.Constraints.Allocation = a
	return placement.Place(*p, opt)
}

// placeVirtual chooses the GPU that is fastest with so many bytes offloaded. If none fits, it returns the first error.
func placeVirtual(p *placement.Problem, offloaded placement.Bytes, opt placement.Options) (best *placement.Plan, err error) {
	all, err := byhand.Virtual(offloaded, p)
	if err != nil {
		return nil, &ManualError{err}
	}
	for _, a := range all {
		candidate := *p
		candidate.Constraints.Allocation = a
		plan, failure := placement.Place(candidate, opt)
		switch {
		case failure != nil && err == nil:
			err = failure
		case failure == nil && (best == nil || plan.StepSeconds < best.StepSeconds):
			best, p.Constraints.Allocation = plan, a
		}
	}
	if best == nil {
		return nil, err
	}
	return best, nil
}

// Fastest places a model in each of its weight forms, and returns the fastest plan and the index of its form. A form
// is how weights are held in memory: dequantised at load, or as in the file. Forms are ordered from the largest to the
// smallest, and the first wins a tie. If none fits, the error is that of the smallest. The plan's comparison with a
// single host is the best of all forms.
func Fastest(forms int, place func(form int) (*placement.Plan, error)) (best *placement.Plan, form int, err error) {
	var single placement.Single
	for i := range forms {
		plan, failure := place(i)
		if failure == nil && plan.Single.Fits && (!single.Fits || plan.Single.StepSeconds < single.StepSeconds) {
			single = plan.Single
		}
		switch {
		case failure == nil && (best == nil || isFasterForm(plan, best)):
			best, form, err = plan, i, nil
		case failure == nil || best != nil:
		case !placement.IsInfeasible(failure):
			return nil, i, failure
		default:
			form, err = i, failure
		}
	}
	if single.Fits {
		best.Single = single
	}
	return best, form, err
}

// isFasterForm compares the plans of two weight forms. A member's offloaded weights cross the bus that also carries its
// exchange, and delay that. The forecast hides them behind the compute time, so they count in full between two groups.
func isFasterForm(a, b *placement.Plan) bool {
	streamA, hasGroupA := sumMemberStreams(a)
	streamB, hasGroupB := sumMemberStreams(b)
	if hasGroupA && hasGroupB {
		return a.StepSeconds+streamA < b.StepSeconds+streamB
	}
	return a.StepSeconds < b.StepSeconds
}

// sumMemberStreams returns the time in which the slowest member of each stage transfers offloaded weights in a forward.
func sumMemberStreams(plan *placement.Plan) (seconds float64, hasGroup bool) {
	for _, stage := range plan.Stages {
		var slowest float64
		for _, member := range stage.Members {
			slowest, hasGroup = max(slowest, member.Stream), true
		}
		seconds += slowest
	}
	return seconds, hasGroup
}

// placeForms returns the fastest plan of the forms after an edit of each. The edit gets a shallow copy.
func placeForms(forms []placement.Problem, edit func(*placement.Problem)) (*placement.Plan, error) {
	plan, _, err := Fastest(len(forms), func(i int) (*placement.Plan, error) {
		p := forms[i]
		edit(&p)
		return placement.Place(p, placement.Options{SkipLosses: true})
	})
	return plan, err
}

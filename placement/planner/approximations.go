// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planner

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/distorch/distorch/model/parallelsteps"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner/workflow"
)

const (
	// minApproximationGain is the smallest speed-up over the exact image that justifies a change of the output.
	minApproximationGain = 1.1
	// maxApproximationDevices bounds the searches on large clusters. It is the largest sequence-parallel group.
	maxApproximationDevices = 4
	// maxHiddenDelay is the factor by which more bits may lengthen a step and still count as hidden by the link.
	maxHiddenDelay = 1.05
	// minParallelSteps is the number of steps from which the step-parallel sampler is more accurate than fewer steps.
	minParallelSteps = 8

	minStateBits, maxStateBits = 2, 4
)

// ParallelStepsSeconds returns the time of all steps with the step-parallel sampler. one is the time of a step alone,
// and two that of two steps in flight together.
func ParallelStepsSeconds(steps int, one, two float64) float64 {
	single, pairs := parallelsteps.Rounds(steps)
	return float64(single)*one + float64(pairs)*two
}

// approximations returns the methods that beat the exact comparison, the fastest first. compare forecasts a whole image
// for another plan. A method that the model or the cluster does not support is left out.
func (q *Question) approximations(placed *Placed, r Request, exact *workflow.Comparison, compare func(workflow.Cluster) *workflow.Comparison) (out []workflow.Approximation) {
	devices, rate := placed.workflowCluster().FastestDevices(maxApproximationDevices)
	maxStep := exact.Distorch.StepsSeconds / float64(r.Steps) / minApproximationGain
	if len(devices) < 2 || len(placed.Forms) == 0 || placed.Plan.Forced || float64(r.forwards())/rate > maxStep {
		return nil
	}
	for _, place := range []func() *Placed{
		func() *Placed { return placed.withCodedState(devices, q.Limits, maxStep) },
		func() *Placed { return placed.withParallelSteps(devices, r) },
	} {
		p := place()
		if p == nil || p.Plan.StepSeconds > maxStep {
			continue
		}
		if c := compare(p.workflowCluster()); c != nil && minApproximationGain*c.Distorch.ImageSeconds <= exact.Distorch.ImageSeconds {
			out = append(out, describeApproximation(p.Plan, c, exact, r.noun()))
		}
	}
	slices.SortStableFunc(out, func(a, b workflow.Approximation) int { return cmp.Compare(a.ImageSeconds, b.ImageSeconds) })
	return out
}

// withCodedState places the model on some devices with the most state bits that their links hide. It returns nil if no
// group reaches a step of maxStep seconds.
func (p *Placed) withCodedState(devices []workflow.Device, limits Limits, maxStep float64) *Placed {
	if p.CodedForms == nil || p.Problem.Constraints.KV != "" {
		return nil
	}
	forms, err := p.CodedForms(minStateBits)
	if err != nil {
		return nil
	}
	client := slices.IndexFunc(p.Problem.Nodes, func(n placement.Node) bool { return n.HasClient })
	for i := range forms {
		for k := range forms[i].Nodes {
			n := &forms[i].Nodes[k]
			n.HasClient = client >= 0 && n.ID == p.Problem.Nodes[client].ID
		}
		forms[i] = workflow.OnDevices(limits.Apply(forms[i]), devices)
		forms[i].Constraints = loaderConstraints(forms[i], false) // with a coded state, a loader deploys no pair
	}
	var best *Placed
	for bits := minStateBits; bits <= maxStateBits; bits++ {
		coded := *p
		coded.Forms = slices.Clone(forms)
		for i := range forms {
			coded.Forms[i].Model = forms[i].Model.WithStateBits(bits)
		}
		coded.Plan, err = placeForms(coded.Forms, func(*placement.Problem) {})
		if err != nil || coded.Plan.StepSeconds > maxStep || coded.Plan.UnusedStateNote() != "" {
			break
		}
		best, maxStep = &coded, min(maxStep, maxHiddenDelay*coded.Plan.StepSeconds)
	}
	return best
}

// withParallelSteps places the model on some devices for two steps at once, or returns nil. The plan has the time of the
// mean step. It has one numerics class, because the sampler's output must not depend on the replica.
func (p *Placed) withParallelSteps(devices []workflow.Device, r Request) *Placed {
	if r.Steps < minParallelSteps || len(devices) <= r.forwards() {
		return nil
	}
	plan, err := placeForms(p.Forms, func(problem *placement.Problem) {
		*problem = workflow.OnDevices(*problem, devices)
		problem.Objective = placement.Objective{Kind: placement.ObjectiveBatch, Size: 2 * r.forwards()}
		problem.Constraints.Numerics, problem.Constraints.KV = placement.NumericsOne, ""
		problem.Constraints.SetSplit(placement.SplitLayers)
	})
	if err != nil || len(plan.Pipelines) < 2 {
		return nil
	}
	seconds := func(forwards int) float64 {
		return max(finishSeconds(plan.Pipelines, forwards), float64(forwards)*p.Problem.Model.MinStep)
	}
	plan.StepSeconds = ParallelStepsSeconds(r.Steps, seconds(r.forwards()), seconds(2*r.forwards())) / float64(r.Steps)
	out := *p
	out.Plan = plan
	return &out
}

// finishSeconds returns the time of simultaneous forwards, each of which takes the pipeline that finishes it first.
func finishSeconds(pipelines []placement.Pipeline, forwards int) float64 {
	var ends []float64
	for _, p := range pipelines {
		for i := range forwards {
			ends = append(ends, p.Forward+float64(i)*p.Bottleneck)
		}
	}
	slices.Sort(ends)
	return ends[forwards-1]
}

// describeApproximation words the forecast c for a plan with a coded state, or else with parallel steps.
func describeApproximation(plan *placement.Plan, c, exact *workflow.Comparison, noun string) workflow.Approximation {
	a := workflow.Approximation{
		Method: workflow.ParallelSteps, Title: "Parallel steps", StateBits: plan.StateBits, Devices: c.Distorch.DevicesOf(workflow.Diffusion),
		StepsSeconds: c.Distorch.StepsSeconds, ImageSeconds: c.Distorch.ImageSeconds, Speedup: c.Speedup, Keep: c.Keep,
	}
	flag, action := "--parallel-steps", `add the node "Parallel Steps (distorch)" before an Euler sampler`
	if a.StateBits > 0 {
		a.Method, a.Title = workflow.CodedState, fmt.Sprintf("Coded state in %d bits", a.StateBits)
		flag, action = fmt.Sprintf("--state-bits %d", a.StateBits), fmt.Sprintf("set the loader's state_bits to %d", a.StateBits)
	}
	gain := workflow.CompareSpeed(exact.Distorch.ImageSeconds/a.ImageSeconds, true) + " with the exact plan"
	if c.Alone != nil {
		gain = workflow.CompareSpeed(a.Speedup, true) + " in ComfyUI alone"
	}
	a.Text = fmt.Sprintf("%s: one %s is %s (%s). This changes the output.", a.Title, noun, gain, FormatDuration(a.ImageSeconds))
	a.Enable = fmt.Sprintf("To turn it on, %s, or pass `%s`.", action, flag)
	if advice := c.Advice(); advice != "" && advice != exact.Advice() {
		a.Enable += " Keep " + advice + "."
	}
	a.Compare = fmt.Sprintf("To see the difference, use \"Compare with the exact image\" in ComfyUI, or `distorch run --compare %s`.", flag)
	return a
}

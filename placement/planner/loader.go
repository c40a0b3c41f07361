// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planner

import (
	"cmp"
	"slices"

	"github.com/distorch/distorch/placement"
)

// allowsAnyNumerics reports whether constraints allow plans that ComfyUI gets only on the route All together.
func allowsAnyNumerics(c placement.Constraints) bool {
	return cmp.Or(c.Numerics, placement.NumericsAny) == placement.NumericsAny
}

// exceedsLoaderNumerics reports whether constraints allow plans that a loader's default numerics do not.
func exceedsLoaderNumerics(c placement.Constraints) bool {
	return allowsAnyNumerics(c) || c.Numerics == placement.NumericsTokens
}

// loaderConstraints returns the constraints of a problem as a loader of ComfyUI gets them. Its numerics are stable or
// one. A pair of models gets no tensor parallelism, because ranks cannot take turns.
func loaderConstraints(p placement.Problem, isPair bool) placement.Constraints {
	c := p.Constraints
	if exceedsLoaderNumerics(c) {
		c.Numerics = placement.NumericsStable
	}
	if isPair && c.Split == placement.SplitAuto {
		c.MaxDegree = 1
	}
	return c
}

// WithLoaderNumerics returns a copy of the source that finds only plans which a loader of ComfyUI can ask for. It
// returns s if that changes nothing.
func (s *Offline) WithLoaderNumerics() *Offline {
	if !exceedsLoaderNumerics(s.Constraints) {
		return s
	}
	out := *s
	out.Constraints.Numerics = placement.NumericsStable
	return &out
}

// restrictToLoader places the model again if its problem allows more than a loader can ask for. The plan is then nil
// if the model no longer fits.
func (p *Placed) restrictToLoader(isPair bool) {
	given := p.Problem.Constraints
	c := loaderConstraints(p.Problem, isPair)
	if c.Numerics == given.Numerics && c.MaxDegree == given.MaxDegree || len(p.Forms) == 0 {
		return
	}
	p.Problem.Constraints = c
	p.Forms = slices.Clone(p.Forms)
	for i := range p.Forms {
		p.Forms[i].Constraints = loaderConstraints(p.Forms[i], isPair)
	}
	p.Plan, p.Err = placeForms(p.Forms, func(*placement.Problem) {})
}

// assumeBatchInvariance marks all devices as batch-invariant, so that equal GPUs may share tokens. A live cluster
// assumes the same until its test at load fails.
func assumeBatchInvariance(nodes []placement.Node) {
	for _, n := range nodes {
		for i := range n.Devices {
			n.Devices[i].BatchInvariant = true
		}
	}
}

// numericsCondition returns the condition under which a deployment gets a plan whose output may differ from one
// device's, as a note and as a sentence. Both are empty if a deployment always gets the plan.
func numericsCondition(plan *placement.Plan, c placement.Constraints) (note, caveat string) {
	const (
		otherwise = "; --numerics stable shows what it gets otherwise"
		needsAny  = "This speed needs a deployment with --numerics any, which changes the output slightly. " +
			"In ComfyUI, only the route All together asks for that."
	)
	sharesColumns := func(s placement.Stage) bool { return placement.IsTensorParallelClass(s.Class) }
	isTensorForced := c.Split == placement.SplitTensor || c.Split == placement.SplitSums
	switch {
	case slices.ContainsFunc(plan.Stages, sharesColumns) && !isTensorForced:
		return "a deployment gets this plan with --numerics any, as it has other bits than one device" + otherwise, needsAny
	case c.Numerics == placement.NumericsTokens && slices.ContainsFunc(plan.Stages, needsInvarianceTest):
		return "a deployment gets this plan with --numerics tokens" + otherwise, "This speed needs a deployment with --numerics tokens, which may change the output slightly."
	case slices.ContainsFunc(plan.Stages, mixesClasses):
		return "a deployment gets this plan with --numerics any, as different GPUs share its tokens" + otherwise, needsAny
	case !slices.ContainsFunc(plan.Stages, needsInvarianceTest):
		return "", ""
	}
	note = "a deployment gets this plan if its devices keep their bits in a share, which they try when they load"
	caveat = "GPUs split a step only if a test at load shows identical output"
	if allowsAnyNumerics(c) {
		return note + ", or with --numerics any" + otherwise, caveat + ", or with --numerics any."
	}
	return note, caveat + "."
}

// mixesClasses reports whether devices of different numerics classes share the tokens of a stage.
func mixesClasses(s placement.Stage) bool {
	return slices.ContainsFunc(s.Members, func(m placement.Member) bool { return m.Class != s.Members[0].Class })
}

// needsInvarianceTest reports whether a stage shares tokens between devices whose engine does not guarantee batch
// invariance.
func needsInvarianceTest(s placement.Stage) bool {
	if s.Split != placement.SplitTokens || len(s.Members) == 0 {
		return false
	}
	return placement.IsSeqParallelClass(placement.SeqParallelClass([]string{s.Members[0].Class}, false))
}

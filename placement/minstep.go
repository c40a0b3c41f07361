// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

// maxOverheadSeconds bounds Model.MinStep and Cost.Issue.
const maxOverheadSeconds = 1e6

// minStepSeconds returns the time in which the client prepares the forwards of one step of the objective.
func (p Problem) minStepSeconds() float64 {
	forwards := 1
	switch p.Objective.kind() {
	case ObjectivePair:
		forwards = 2
	case ObjectiveBatch:
		forwards = max(1, p.Objective.Size)
	case ObjectiveLatency, ObjectiveThroughput:
	}
	return float64(forwards) * p.Model.MinStep
}

// applyMinStep raises the times of a plan to those of the client, and counts the difference as waiting.
// The bound is the same for all plans, so the search ignores it. Applying it twice changes nothing.
func (p Problem) applyMinStep(plan *Plan) {
	forward, step := p.Model.MinStep, p.minStepSeconds()
	if forward == 0 {
		return
	}
	if wait := step - plan.StepSeconds; wait > 0 {
		plan.StepSeconds, plan.Parts.Waiting = step, plan.Parts.Waiting+wait
		plan.Bands.Waiting = Band{plan.Bands.Waiting.Low + wait, plan.Bands.Waiting.High + wait}
		plan.Band = Band{plan.Band.Low + wait, plan.Band.High + wait}
	}
	if c := plan.Certificate; step > c.LowerBound && !plan.Forced {
		plan.Certificate = certify(plan.StepSeconds, step)
	}
	if pair := &plan.Pair; pair.StepSeconds < 2*forward {
		pair.Parts.Waiting += 2*forward - pair.StepSeconds
		pair.StepSeconds, pair.Bottleneck, pair.Where = 2*forward, forward, "recording in ComfyUI"
	}
	for i := range plan.Pipelines {
		plan.Pipelines[i].Forward = max(plan.Pipelines[i].Forward, forward)
	}
	if plan.Single.Fits {
		plan.Single.StepSeconds = max(plan.Single.StepSeconds, step)
	}
	for i := range plan.IfLost {
		if l := &plan.IfLost[i]; l.Continues {
			l.StepSeconds = max(l.StepSeconds, step)
		}
	}
}

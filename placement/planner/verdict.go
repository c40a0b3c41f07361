// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planner

import (
	"cmp"

	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner/workflow"
	"github.com/distorch/distorch/placement/report"
)

// Outcome classifies a verdict.
type Outcome string

// The outcomes.
const (
	OutcomeFaster       Outcome = "faster"        // one image is faster than on the best machine alone
	OutcomeQueueOnly    Outcome = "queue_only"    // only a queue is faster
	OutcomeNoGain       Outcome = "no_gain"       // neither is faster
	OutcomeSlower       Outcome = "slower"        // pins or a forced split make one image slower
	OutcomeNeedsSeveral Outcome = "needs_several" // no machine holds the model alone
	OutcomeOneMachine   Outcome = "one_machine"   // the cluster has only one usable machine
	OutcomeDoesNotFit   Outcome = "does_not_fit"  // the verdict's request does not fit, although the reported one does
)

// minGain is the smallest speed-up that counts as one.
const minGain = workflow.MinSpeedup

// Request is the request that a verdict is about.
type Request struct {
	Workload   string `json:"workload"` // as ParseWorkload reads it
	Width      int64  `json:"width"`
	Height     int64  `json:"height"`
	Frames     int64  `json:"frames"`
	References int    `json:"references"`
	Guidance   bool   `json:"guidance"` // a step runs two forwards
	Steps      int    `json:"steps"`
}

// forwards returns the number of forwards in one step.
func (r Request) forwards() int {
	if r.Guidance {
		return 2
	}
	return 1
}

// Times are a plan's forecast for a request. A speed-up is 0 if there is nothing to compare with.
type Times struct {
	StepSeconds      float64 `json:"step_seconds,omitempty"`  // one sampler step, as ComfyUI shows it
	ImageSeconds     float64 `json:"image_seconds,omitempty"` // all steps, without loading, text encoder and VAE
	Speedup          float64 `json:"speedup,omitempty"`
	QueueStepSeconds float64 `json:"queue_step_seconds,omitempty"` // per step of a long queue, with the best plan for a queue
	QueueSpeedup     float64 `json:"queue_speedup,omitempty"`
}

// complete derives the time of an image, and the speed-ups over a baseline.
func (t *Times) complete(steps int, baseline Times) {
	if t.StepSeconds > 0 {
		t.ImageSeconds = float64(steps) * t.StepSeconds
		t.Speedup, t.QueueSpeedup = baseline.StepSeconds/t.StepSeconds, baseline.QueueStepSeconds/t.QueueStepSeconds
	}
}

// Baseline is the fastest single machine: a node, or a GPU if the cluster has only one usable node.
type Baseline struct {
	Name string `json:"name"`
	Times
}

// Change is the forecast after a what-if change. Its speed-ups compare with the cluster as it is.
type Change struct {
	Change string `json:"change"`
	Fits   bool   `json:"fits"`
	Times
	Text string `json:"text"`
	// Comparison is the verdict's comparison for the changed cluster.
	Comparison *workflow.Comparison `json:"comparison,omitempty"`
}

// Verdict reports whether several machines help with a request. Its speed-ups compare with the baseline.
type Verdict struct {
	Outcome Outcome `json:"outcome"`
	Text    string  `json:"text"`
	Caveat  string  `json:"caveat,omitempty"` // a deployment's preconditions for this plan
	Request Request `json:"request"`
	Kind    Kind    `json:"kind,omitempty"` // of the best plan
	Times
	Band     placement.Band `json:"band,omitzero"` // of StepSeconds
	Nodes    []string       `json:"nodes"`
	Baseline *Baseline      `json:"baseline,omitempty"` // nil if no machine holds the model alone
	Kinds    []KindPlan     `json:"kinds"`
	WhatIf   []Change       `json:"what_if,omitempty"`

	ComfyUIAlone *report.ComfyUIAlone `json:"comfyui_alone,omitempty"` // nil if no node has a GPU
	Workflow     *workflow.Report     `json:"workflow,omitempty"`      // nil if the sizes of the text encoder and VAE are not known
	// Comparison has the gain of one ComfyUI over ComfyUI alone. It is nil if no node has a GPU, or ComfyUI's machine
	// has no agent.
	Comparison *workflow.Comparison `json:"comparison,omitempty"`
}

// request describes the verdict's request.
func (q *Question) request() Request {
	r := Request{Workload: q.usualTables().Workload, Guidance: q.stepObjective().Kind == placement.ObjectivePair, Steps: cmp.Or(q.Steps, q.Usual.Steps)}
	words, _, _ := ParseWorkload(r.Workload) // the source has accepted it
	r.Width, r.Height, r.Frames = words["width"], words["height"], max(1, words["frames"])
	for i := range maxRefs {
		if width, _ := referenceWords(i); words[width] > 0 {
			r.References++
		}
	}
	return r
}

// verdict compares the plan for one step with the alternatives.
func (q *Question) verdict(placed *Placed) *Verdict {
	v := &Verdict{Request: q.request(), Caveat: placed.Caveat, ComfyUIAlone: placed.ComfyUIAlone, Nodes: []string{}, Kinds: []KindPlan{}}
	if placed.Plan == nil {
		v.Outcome, v.Text = OutcomeDoesNotFit, "The model's usual request does not fit: "+placed.Err.Error()
		return v
	}
	c := &comparison{base: placed, limits: q.Limits, objective: cmp.Or(q.stepObjective().Kind, placement.ObjectiveLatency), forwards: float64(v.Request.forwards())}
	c.isPair = q.Usual.IsPair && placed.Problem.Constraints.Split == placement.SplitAuto && !allowsAnyNumerics(placed.Problem.Constraints)
	c.machines = c.placeMachines()
	plan := placed.Plan
	v.Kind, v.Band, v.Nodes, v.Kinds = KindOf(plan), plan.Band, Nodes(plan), c.kinds()
	v.StepSeconds, v.QueueStepSeconds = plan.StepSeconds, plan.StepSeconds
	if queue, err := placeForms(placed.Forms, func(p *placement.Problem) { p.Objective = throughput() }); err == nil {
		v.QueueStepSeconds = min(v.StepSeconds, c.forwards*queue.StepSeconds)
	}
	var baseline Times
	if len(c.machines) > 0 && c.machines[0].step != nil {
		m := c.machines[0]
		baseline = Times{StepSeconds: m.step.StepSeconds, QueueStepSeconds: c.forwards * m.queue}
		v.Baseline = &Baseline{m.name, baseline}
		v.Baseline.complete(v.Request.Steps, baseline)
	}
	v.complete(v.Request.Steps, baseline)
	for i := range v.Kinds {
		v.Kinds[i].complete(v.Request.Steps, baseline)
	}
	v.Outcome = v.outcome(len(c.machines))
	v.Text = v.sentence(c.machines)
	v.Comparison = q.compareWithComfyUI(placed, v.Request)
	if q.Limits.reachableOn(placed.Problem.Nodes) != (Limits{}) {
		const prefix = "Within the given limits: "
		if v.Text = prefix + v.Text; v.Comparison != nil {
			v.Comparison.Text = prefix + v.Comparison.Text
		}
	}
	v.WhatIf, v.Workflow = q.changes(placed, v, c.forwards), q.placeWorkflow(placed, v.Request)
	return v
}

// placeWorkflow forecasts a whole image, with the text encoder and VAE of the published model.
func (q *Question) placeWorkflow(placed *Placed, r Request) *workflow.Report {
	return workflow.NewReport(placed.workflowCluster(), q.workflowRequest(placed, r), placed.ComfyUIAlone)
}

func throughput() placement.Objective {
	return placement.Objective{Kind: placement.ObjectiveThroughput}
}

func (v *Verdict) outcome(machines int) Outcome {
	switch {
	case v.Baseline == nil:
		return OutcomeNeedsSeveral
	case v.Speedup >= minGain:
		return OutcomeFaster
	case machines == 1:
		return OutcomeOneMachine
	case v.Speedup <= 1/minGain:
		return OutcomeSlower
	case v.QueueSpeedup >= minGain:
		return OutcomeQueueOnly
	}
	return OutcomeNoGain
}

// changes forecasts one image and a queue after each change. It leaves out changes of the objective, and returns
// nothing if a change is invalid for the verdict's request.
func (q *Question) changes(placed *Placed, v *Verdict, forwards float64) (out []Change) {
	steps, err := q.compare(placed, q.usualTables(), q.stepObjective(), true)
	if err != nil || len(steps) == 0 {
		return nil
	}
	queues, err := q.compare(placed, q.usualTables(), throughput(), true)
	if err != nil {
		return nil
	}
	var comparisons []*workflow.Comparison
	if v.Comparison != nil {
		comparisons = q.compareChanges(placed, v.Request)
	}
	for i, row := range steps {
		if i == 0 || row.OtherWork || queues[i].OtherWork {
			continue
		}
		c := Change{Change: row.Change, Fits: row.Fits, Times: Times{StepSeconds: row.StepSeconds, QueueStepSeconds: row.StepSeconds}}
		if queues[i].Fits {
			c.QueueStepSeconds = min(row.StepSeconds, forwards*queues[i].StepSeconds)
		}
		c.complete(v.Request.Steps, v.Times)
		if c.Text = c.sentence(v.Request); i < len(comparisons) {
			c.Comparison = comparisons[i]
		}
		out = append(out, c)
	}
	return out
}

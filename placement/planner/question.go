// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planner

import (
	"cmp"
	"fmt"

	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/gantt"
	"github.com/distorch/distorch/placement/planner/arithmetic"
	"github.com/distorch/distorch/placement/report"
	"github.com/distorch/distorch/placement/whatif"
)

// Bounds on a question.
const (
	maxSteps   = 10000
	maxChanges = 64
)

// Source places one model on one cluster.
type Source interface {
	// Place plans a request. A model that does not fit is no error: see [Placed.Err]. All problems of a source share
	// one budget, so a source serves one question.
	Place(t whatif.Tables, o placement.Objective, limits Limits, detail Detail) (*Placed, error)
}

// Detail is how much a [Source] works out beside the plan.
type Detail int

// The levels of detail.
const (
	Brief     Detail = iota // the plan alone
	Full                    // with notes
	Explained               // with notes, the effect of losing each node, and variants
)

// Placed is a source's plan for one request.
type Placed struct {
	Problem placement.Problem
	Plan    *placement.Plan // nil if the model does not fit
	Err     error           // why the model does not fit
	// Forms has the problem once for each weight form, as [Fastest] orders them. Comparisons edit these problems.
	// It is empty if no comparison is possible.
	Forms []placement.Problem
	// TensorGroups replace the groups of the forms when tensor parallelism is forced. Nil keeps the groups.
	TensorGroups []placement.Group
	// CodedForms returns Forms with a coded state. It fails for a model that has none. It may be nil.
	CodedForms func(bits int) ([]placement.Problem, error)

	Model, DType, Stored string
	Numerics             string // empty: as the plan states it
	Caveat               string // a deployment's preconditions for this plan; usually empty
	Notes                []string
	Variants             []report.Variant

	Setup        arithmetic.Setup     // gives the devices that a change adds their rates
	Machines     []placement.Node     // with all their memory, and with the plain rates of every dtype
	ComfyUIAlone *report.ComfyUIAlone // nil if no node has a GPU
	Baseline     arithmetic.Baseline  // forecasts ComfyUI alone; without its nodes, the verdict has no comparison
	FirstNode    placement.NodeID     // that is assumed to run ComfyUI; empty: the first of the problem

	Holders   []string        // labels of the nodes that have the model's file; nil: unknown
	FileBytes placement.Bytes // 0: unknown
}

// Options are the parts of a question that are the same for every source.
type Options struct {
	Limits  Limits
	Changes []string // in the grammar of package whatif
	Steps   int      // of one image; 0: the model's usual number

	DefaultWorkload  bool // the user gave no workload, so the verdict uses the model's usual one
	ExactWorkload    bool // the workload is a deployment's, so the verdict adds no reference image
	DefaultObjective bool // the user gave no objective, so the verdict uses guidance if the model usually does
	// ReportUsual makes [Report.Plan] describe the verdict's request instead of the question's tables and objective.
	// An objective that the user gave is kept.
	ReportUsual bool

	// ComfyUINode is the id or name of the node on which ComfyUI runs. If it is empty, that is the node with
	// [placement.Node.HasClient], or else the first node.
	ComfyUINode        string
	ComfyUINodeAssumed bool              // the caller has only assumed that the node with the client has it
	ComfyUIHasNoAgent  bool              // ComfyUI's machine is unknown, so the verdict has no comparison with it
	LoaderPrecision    kernels.Precision // of that comparison; empty: comfyui, or fastest if the source has it

	Verdict bool // compare with one machine, with a queue and with each kind of plan
	Explain bool // search for runner-up plans, other programs' plans and the most helpful upgrades
	Chart   bool
	// Canceled may be nil. Its first error ends all searches that have the budget from [NewBudget].
	Canceled func() error
}

// Question asks how a model would run on a cluster.
type Question struct {
	Source    Source
	Tables    whatif.Tables // with the model's defaults filled in
	Objective placement.Objective
	Usual     Usual
	Options

	// VerdictSource replaces Source in the verdict, unless it is nil. It may be the cluster after its nodes have copied
	// the model's files, or have other numerics.
	VerdictSource Source
}

// Reported returns the request that the plan in the answer describes.
func (q *Question) Reported() (whatif.Tables, placement.Objective) {
	switch {
	case !q.ReportUsual:
		return q.Tables, q.Objective
	case q.DefaultObjective:
		return q.usualTables(), q.stepObjective()
	}
	return q.usualTables(), q.Objective
}

// usualTables returns the tables of the verdict's request.
func (q *Question) usualTables() whatif.Tables {
	t := q.Tables
	if q.DefaultWorkload {
		t.Workload = cmp.Or(q.Usual.Workload, t.Workload)
	}
	t.Workload = q.completeWorkload(t.Workload)
	return t
}

func (q *Question) completeWorkload(workload string) string {
	if q.ExactWorkload {
		return workload
	}
	return q.Usual.withReference(workload)
}

// stepObjective returns the objective of one sampler step: a pair of forwards with guidance, one forward without.
func (q *Question) stepObjective() placement.Objective {
	kind := cmp.Or(q.Objective.Kind, placement.ObjectiveLatency)
	switch {
	case !q.DefaultObjective && (kind == placement.ObjectiveLatency || kind == placement.ObjectivePair):
		return q.Objective
	case q.Usual.Guidance:
		return placement.Objective{Kind: placement.ObjectivePair}
	}
	return placement.Objective{Kind: placement.ObjectiveLatency}
}

func (q *Question) validate() error {
	if q.Steps < 0 || q.Steps > maxSteps {
		return fmt.Errorf("steps is %d: must be 1 to %d", q.Steps, maxSteps)
	}
	if isBrowser && (len(q.Changes) > 0 || q.Explain || q.Chart) {
		return errNotInBrowser
	}
	if len(q.Changes) > maxChanges {
		return fmt.Errorf("%d what-if changes: give at most %d", len(q.Changes), maxChanges)
	}
	return nil
}

// Answer plans a question. If the model does not fit, it returns the reason as the error, and a report that has only
// the rows of the changes. After any other error the report is nil.
func Answer(q Question) (*Report, error) {
	if err := q.validate(); err != nil {
		return nil, err
	}
	tables, objective := q.Reported()
	detail := Full
	if q.Explain {
		detail = Explained
	}
	placed, err := q.Source.Place(tables, objective, q.Limits, detail)
	if err != nil {
		return nil, err
	}
	budget := placed.Problem.Budget
	planCuts := budget.Truncations()
	out, err := q.describe(placed)
	if canceled := budget.Err(); canceled != nil {
		return nil, canceled
	}
	if out != nil && planCuts > 0 {
		out.CutShort = append(out.CutShort, IncompletePlan)
	}
	if out != nil && budget.Truncations() > planCuts {
		out.CutShort = append(out.CutShort, IncompleteComparisons)
	}
	return out, err
}

// describe returns the report for the plan of the reported request, with the errors of [Answer].
func (q *Question) describe(placed *Placed) (out *Report, err error) {
	tables, objective := q.Reported()
	out = &Report{}
	if out.WhatIf, err = q.compare(placed, tables, objective, q.ReportUsual); err != nil {
		return nil, err
	}
	if placed.Plan == nil {
		return out, placed.Err
	}
	if out.Plan, err = placed.Report(q.Verdict, q.Explain); err != nil {
		return nil, err
	}
	out.Plan.Workload, out.Plan.WhatIf = tables.Workload, out.WhatIf
	if !isBrowser && q.Chart {
		out.Chart = gantt.Draw(gantt.New(&out.Plan.Plan, placed.Problem))
	}
	if !q.Verdict {
		return out, nil
	}
	if q.VerdictSource != nil {
		q.Source = q.VerdictSource
	}
	if usual, step := q.usualTables(), q.stepObjective(); q.VerdictSource != nil || usual.Workload != tables.Workload || step.Format() != objective.Format() {
		if placed, err = q.Source.Place(usual, step, q.Limits, Brief); err != nil {
			placed = &Placed{Err: err} // the plan above stays valid
		}
	}
	out.Verdict = q.verdict(placed)
	return out, nil
}

// Report describes a plan that fits. With queue it compares the plan with the best one for a queue. With explain it
// also searches for runner-up plans and upgrades.
func (p *Placed) Report(queue, explain bool) (*report.Report, error) {
	newReport := report.NewBrief
	if !isBrowser {
		newReport = report.New
	}
	r, err := newReport(p.Problem, p.Plan, report.Options{
		Queue: queue || explain, Alternatives: explain, Baselines: explain, Sensitivity: explain, Variants: p.Variants, Place: p.placeVariation,
	})
	if !isBrowser && err == nil && explain {
		err = p.improveBaselines(r.Baselines)
	}
	if err != nil {
		return nil, err
	}
	r.Model, r.DType, r.Stored, r.Numerics = p.Model, p.DType, p.Stored, cmp.Or(p.Numerics, r.Numerics)
	r.Notes, r.Precision = append(r.Notes, p.Notes...), string(p.Setup.Precision)
	if p.Problem.Model.Caches.Size != "" {
		r.Notes = append(r.Notes, "these times are for one chunk of a causal model; `distorch plan --stream` forecasts frames per second")
	}
	r.Plan.Notes, r.ComfyUIAlone = r.Notes, p.ComfyUIAlone
	return r, nil
}

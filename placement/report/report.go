// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package report builds the report that `distorch plan` prints: the plan and its numerics, runner-up plans,
// baselines, the most useful upgrades, and the reason why each unused node is unused.
// docs/schema/plan.schema.json describes its JSON form.
//
// It calls [placement.Place] repeatedly. The number of nodes and the problem's [placement.Budget] bound the calls.
//
// The command line and the coordinator import it. It is pure: it must not import os, net, context, sync, a
// logger or a clock.
package report

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/baselines"
	"github.com/distorch/distorch/placement/whatif"
)

// Schema is the version of the JSON form. It increases when a field is removed or changes its meaning, but not when
// one is added.
const Schema = "distorch.plan/1"

// Report is a plan with its explanations and comparisons. Lists are never null in JSON.
type Report struct {
	Schema string `json:"schema"`
	placement.Plan
	Model        string              `json:"model,omitempty"`      // these four are filled in by the caller
	DType        string              `json:"dtype,omitempty"`      // of the computation
	Stored       string              `json:"stored,omitempty"`     // dtype of the weights
	Workload     string              `json:"workload,omitempty"`   // as --workload takes it
	Size         int                 `json:"batch_size,omitempty"` // requests of a batch
	LoRAs        []LoRA              `json:"loras,omitempty"`      // filled in by the caller too
	Unused       []Unused            `json:"unused"`
	IfLost       []Loss              `json:"if_lost"`
	Notes        []string            `json:"notes"`
	Numerics     string              `json:"numerics"`  // "equals one device (...)"; empty where a class is not known
	Published    []string            `json:"published"` // devices and links whose rates are specifications, not measurements
	Queue        *Queue              `json:"queue,omitempty"`
	Alternatives []Alternative       `json:"alternatives"`
	Baselines    []baselines.Outcome `json:"rivals"`
	Sensitivity  []Gain              `json:"sensitivity"`
	WhatIf       []whatif.Row        `json:"what_if,omitempty"` // filled in by the caller

	Precision string `json:"precision,omitempty"` // filled in by the caller; empty: exact
	// ComfyUIAlone is filled in by the caller. It is nil if no node has a GPU.
	ComfyUIAlone *ComfyUIAlone `json:"comfyui_alone,omitempty"`
}

// LoRA describes a LoRA that is applied to the planned model.
type LoRA struct {
	Name       string   `json:"name"`
	ID         string   `json:"id"`
	Mode       string   `json:"mode"` // add, merge
	Strength   float32  `json:"strength"`
	Layers     uint32   `json:"layers,omitempty"`      // number of the file's layers that are applied
	NotApplied []string `json:"not_applied,omitempty"` // tensors of the file, and why
}

// Unused is a node that the plan leaves out.
type Unused struct {
	Node   placement.NodeID     `json:"node"`
	Name   string               `json:"name"`
	Reason placement.ReasonKind `json:"reason"`
	Detail string               `json:"detail,omitempty"`
}

// Loss describes the effect of losing one node of the plan.
type Loss struct {
	placement.Loss
	Text string `json:"text"`
}

// Queue compares this plan's throughput with that of the best plan for a queue of requests.
type Queue struct {
	Pipelines   int     `json:"pipelines"`
	Seconds     float64 `json:"seconds"`           // between two outputs
	PlanSeconds float64 `json:"this_plan_seconds"` // between two outputs of this plan
}

// Options select the optional parts of a report, each of which costs further searches.
type Options struct {
	Queue        bool // compare with the best plan for a queue
	Alternatives bool // runner-up plans, and forecasts for unused nodes
	Baselines    bool
	Sensitivity  bool
	Variants     []Variant // other tables of the model that sensitivity may try
	// Place plans a variation of the problem. Nil means [placement.Place] without losses.
	Place func(placement.Problem) (*placement.Plan, error)
}

// Variant is the same problem with another table, such as weights stored in eight bits.
type Variant struct {
	Name    string
	Problem placement.Problem
}

// New builds the report for a plan of [placement.Place]. It returns Place's errors for invalid problems, and omits
// variations that do not fit.
func New(p placement.Problem, plan *placement.Plan, opt Options) (*Report, error) {
	r, s := startReport(p, plan, opt)
	if opt.Alternatives {
		r.Alternatives = s.alternatives()
		r.Plan.Unused = s.explainUnused()
	}
	if opt.Baselines && s.err == nil {
		r.Baselines, s.err = baselines.Compare(p, plan.StepSeconds)
	}
	if opt.Sensitivity && !plan.Forced {
		r.Sensitivity = s.sensitivity(opt.Variants)
	}
	r.complete()
	return r, s.err
}

// NewBrief is [New] without alternatives, baselines and sensitivity. A program that calls only NewBrief does not link
// them.
func NewBrief(p placement.Problem, plan *placement.Plan, opt Options) (*Report, error) {
	r, s := startReport(p, plan, opt)
	r.complete()
	return r, s.err
}

// startReport returns a report with the plan and its queue, and the searcher for further parts.
func startReport(p placement.Problem, plan *placement.Plan, opt Options) (*Report, *searcher) {
	r := &Report{Schema: Schema, Plan: *plan, Notes: slices.Clone(plan.Notes), Numerics: plan.Numerics(), Published: listUnmeasured(p, plan)}
	if p.Objective.Kind == placement.ObjectiveBatch {
		r.Size = max(p.Objective.Size, 1)
	}
	r.Objective = string(cmp.Or(p.Objective.Kind, placement.ObjectiveLatency)) // without the size
	s := &searcher{problem: p, plan: plan, search: opt.Place}
	if s.search == nil {
		s.search = func(p placement.Problem) (*placement.Plan, error) {
			return placement.Place(p, placement.Options{SkipLosses: true})
		}
	}
	if opt.Queue && !plan.Forced {
		r.Queue = s.queue()
	}
	return r, s
}

// complete fills in the fields whose JSON form differs from the plan's, and replaces nil lists with empty ones.
func (r *Report) complete() {
	r.Unused, r.IfLost = []Unused{}, []Loss{}
	for _, u := range r.Plan.Unused {
		r.Unused = append(r.Unused, Unused{u.Node, u.Name, u.Reason.Kind, u.Reason.Detail})
	}
	for _, l := range r.Plan.IfLost {
		r.IfLost = append(r.IfLost, Loss{l, l.String()})
	}
	r.Stages = slices.Clone(r.Stages)
	for i := range r.Stages {
		s := &r.Stages[i]
		if len(s.Devices) == 0 {
			s.Devices = []string{s.Device}
		}
		s.Degree = max(s.Degree, 1)
		ensureNonNil(&s.Tiers)
		ensureNonNil(&s.Runs)
	}
	if len(r.Pipelines) == 0 {
		forward := r.Parts.Compute + r.Parts.Streaming + r.Parts.Hops
		r.Pipelines = []placement.Pipeline{{Stages: len(r.Stages), Forward: forward, Bottleneck: r.Pair.Bottleneck, Where: r.Pair.Where, StepSeconds: r.StepSeconds}}
	}
	ensureNonNil(&r.Stages)
	ensureNonNil(&r.Notes)
	ensureNonNil(&r.Published)
	ensureNonNil(&r.Alternatives)
	ensureNonNil(&r.Baselines)
	ensureNonNil(&r.Sensitivity)
}

func ensureNonNil[T any](list *[]T) {
	if *list == nil {
		*list = []T{}
	}
}

// Parse reads the JSON form.
func Parse(data []byte) (*Report, error) {
	r := &Report{}
	if err := json.Unmarshal(data, r); err != nil {
		return nil, fmt.Errorf("plan: %w", err)
	}
	if r.Schema != Schema {
		return nil, fmt.Errorf("plan: schema %q, this build reads %s: use the same version on both machines", r.Schema, Schema)
	}
	r.Plan.Notes = r.Notes
	for _, u := range r.Unused {
		r.Plan.Unused = append(r.Plan.Unused, placement.Unused{Node: u.Node, Name: u.Name, Reason: placement.Reason{Kind: u.Reason, Detail: u.Detail}})
	}
	for _, l := range r.IfLost {
		r.Plan.IfLost = append(r.Plan.IfLost, l.Loss)
	}
	return r, nil
}

// listUnmeasured lists the plan's devices and links whose rates come from specifications instead of measurements.
func listUnmeasured(p placement.Problem, plan *placement.Plan) []string {
	used := map[placement.NodeID][]string{}
	for _, s := range plan.Stages {
		devices := s.Devices
		if len(devices) == 0 {
			devices = []string{s.Device}
		}
		used[s.Node] = append(used[s.Node], devices...)
		for _, m := range s.Members {
			used[m.Node] = append(used[m.Node], m.Device)
		}
	}
	var out, links []string
	for _, n := range p.Nodes {
		devices, ok := used[n.ID]
		if !ok {
			continue
		}
		kinds := map[string][]string{}
		for _, d := range n.Devices {
			whole := "/" + d.ID
			if d.Source != placement.SourcePublished || !slices.Contains(devices, d.ID) && !slices.Contains(devices, n.Label()+whole) && !slices.Contains(devices, string(n.ID)+whole) {
				continue
			}
			kinds[d.Model] = append(kinds[d.Model], d.ID)
		}
		for model, ids := range kinds {
			text := n.Label() + "/" + ids[0]
			if len(ids) > 1 {
				text += " to " + ids[len(ids)-1]
			}
			if model != "" {
				text += " (" + model + ")"
			}
			out = append(out, text)
		}
		if n.Link.Source == placement.SourcePublished {
			links = append(links, n.Label())
		}
	}
	slices.Sort(out)
	if slices.Sort(links); len(links) > 0 {
		out = append(out, "network of "+plaintext.List(links, 8))
	}
	return out
}

// searcher plans variations of a problem, to compare them with its plan.
type searcher struct {
	problem placement.Problem
	plan    *placement.Plan
	search  func(placement.Problem) (*placement.Plan, error)
	err     error // the first error, other than a variation that does not fit
}

// place returns the plan of a variation, or nil if it does not fit.
func (s *searcher) place(p placement.Problem) *placement.Plan {
	if !s.problem.Budget.MayImprove(len(s.problem.Nodes)) {
		return nil
	}
	return s.placeRequired(p)
}

// placeRequired is like place, but also searches after the problem's budget is spent.
func (s *searcher) placeRequired(p placement.Problem) *placement.Plan {
	if s.err != nil {
		return nil
	}
	plan, err := s.search(p)
	var pin *placement.PinError
	switch {
	case err == nil:
		return plan
	case placement.IsInfeasible(err), errors.As(err, &pin):
		return nil
	}
	s.err = err
	return nil
}

func (s *searcher) queue() *Queue {
	if s.problem.Objective.Kind == placement.ObjectiveThroughput || len(s.plan.Pipelines) > 1 {
		return nil
	}
	p := s.problem
	p.Objective = placement.Objective{Kind: placement.ObjectiveThroughput}
	best := s.placeRequired(p)
	mine := s.plan.Pair.Bottleneck
	if len(s.plan.Pipelines) == 1 {
		mine = s.plan.Pipelines[0].Bottleneck
	}
	if best == nil || mine <= 0 || best.Objective != string(placement.ObjectiveThroughput) {
		return nil
	}
	return &Queue{Pipelines: max(1, len(best.Pipelines)), Seconds: best.StepSeconds, PlanSeconds: mine}
}

func (q *Queue) String() string {
	switch {
	case q.Seconds >= q.PlanSeconds*(1-1e-9):
		return "this plan; one output every " + placement.Seconds(q.PlanSeconds)
	case q.Pipelines > 1:
		return fmt.Sprintf("%d replicas give an output every %s, this plan every %s: %.2f times as many (--objective throughput)", q.Pipelines, placement.Seconds(q.Seconds), placement.Seconds(q.PlanSeconds), q.PlanSeconds/q.Seconds)
	default:
		return fmt.Sprintf("another split gives an output every %s, this plan every %s: %.2f times as many (--objective throughput)", placement.Seconds(q.Seconds), placement.Seconds(q.PlanSeconds), q.PlanSeconds/q.Seconds)
	}
}

// Summary returns the plan as text, without reasons and comparisons.
func (r *Report) Summary() string { return r.Plan.Summary() + r.footer() }

// Explain returns the whole report as text.
func (r *Report) Explain() string {
	var b strings.Builder
	b.WriteString(r.Plan.Explain())
	b.WriteString(r.footer())
	section := func(title string, n int, line func(i int) string) {
		if n > 0 {
			fmt.Fprintf(&b, "%s:\n", title)
		}
		for i := range n {
			fmt.Fprintf(&b, "  %s\n", line(i))
		}
	}
	section("other plans", len(r.Alternatives), func(i int) string { return r.Alternatives[i].String() })
	section("baselines, in the same cost model", len(r.Baselines), func(i int) string { return r.Baselines[i].Title + ": " + r.Baselines[i].String() })
	section("what would help most", len(r.Sensitivity), func(i int) string { return r.Sensitivity[i].String() })
	return b.String()
}

func (r *Report) footer() string {
	var b strings.Builder
	b.WriteString(r.ComfyUIAlone.Line())
	if r.Queue != nil {
		fmt.Fprintf(&b, "a queue of requests: %s\n", r.Queue)
	}
	if r.Numerics != "" {
		fmt.Fprintf(&b, "numerics: %s\n", r.Numerics)
	}
	if len(r.Published) > 0 {
		fmt.Fprintf(&b, "published, not measured: %s\n", plaintext.List(r.Published, 8))
	}
	return b.String()
}

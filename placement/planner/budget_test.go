// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planner_test

import (
	"encoding/json"
	"errors"
	"math"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/cluster"
	"github.com/distorch/distorch/placement/planner"
)

// twoRacks is outside the solver's exact class, so its plans are improved by heuristics.
const twoRacks = `version: 1
nodes:
  - {name: "a{1..4}", nic: 10gbps, ram: 64GB, devices: [{device: rtx4090}]}
  - {name: "b{1..4}", nic: 10gbps, ram: 64GB, devices: [{device: rtx3060}]}
groups:
  - {name: a, kind: rack, nodes: ["a{1..4}"], rate: 100mbps}
  - {name: b, kind: rack, nodes: ["b{1..4}"], rate: 100mbps}
`

// pipelineQuestion asks for one pipeline for a queue, which gains from the nodes of both racks.
func pipelineQuestion(t *testing.T, c cluster.Cluster) planner.Question {
	t.Helper()
	q := question(t, "wan2.1-1.3b", c)
	q.Objective.Kind = placement.ObjectiveThroughput
	q.DefaultObjective = false
	q.Limits.MaxPipelines = 1
	return q
}

func answerWithin(t *testing.T, c cluster.Cluster, budget *placement.Budget) *planner.Report {
	t.Helper()
	q := pipelineQuestion(t, c)
	offline(q).Budget = budget
	r, err := planner.Answer(q)
	if err != nil {
		t.Fatal(err)
	}
	return r
}

func encodeReport(t *testing.T, r *planner.Report) string {
	t.Helper()
	text, err := json.Marshal(r)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

func TestSpentBudgetSavesWorkAndIsReported(t *testing.T) {
	t.Parallel()
	c := parseCluster(t, twoRacks)
	usual := planner.NewBudget(planner.Options{})
	full := answerWithin(t, c, usual)
	if diff := cmp.Diff(encodeReport(t, answerWithin(t, c, nil)), encodeReport(t, full)); diff != "" {
		t.Errorf("the usual budget changes the answer for eight GPUs:\n%s", diff)
	}

	empty := placement.NewBudget(0, nil)
	short := answerWithin(t, c, empty)
	parsed, err := planner.ParseReport([]byte(encodeReport(t, short)))
	if err != nil {
		t.Fatal(err)
	}
	if diff := cmp.Diff([]string{planner.IncompletePlan, planner.IncompleteComparisons}, parsed.CutShort); diff != "" {
		t.Errorf("the cuts differ:\n%s", diff)
	}
	if empty.Spent() >= usual.Spent() {
		t.Errorf("an empty budget allows %d units of work, and a full search takes %d", empty.Spent(), usual.Spent())
	}
	if bound := short.Plan.Certificate.LowerBound; bound > full.Plan.StepSeconds*(1+1e-9) {
		t.Errorf("the lower bound of %g s exceeds the full search's step of %g s", bound, full.Plan.StepSeconds)
	}
}

func TestBudgetIsSharedAndCountsEqually(t *testing.T) {
	t.Parallel()
	c := parseCluster(t, twoRacks)
	q := pipelineQuestion(t, c)
	q.Verdict = false
	alone := planner.NewBudget(planner.Options{})
	offline(q).Budget = alone
	want, err := planner.Answer(q)
	if err != nil {
		t.Fatal(err)
	}

	first := placement.NewBudget(alone.Spent(), nil)
	second := placement.NewBudget(alone.Spent(), nil)
	r := answerWithin(t, c, first)
	if diff := cmp.Diff([]string{planner.IncompleteComparisons}, r.CutShort); diff != "" {
		t.Errorf("a budget that suffices for the plan alone:\n%s", diff)
	}
	if diff := cmp.Diff(want.Plan.Stages, r.Plan.Stages); diff != "" {
		t.Errorf("the plan has changed:\n%s", diff)
	}
	if encodeReport(t, answerWithin(t, c, second)) != encodeReport(t, r) || first.Spent() != second.Spent() {
		t.Errorf("equal questions differ, after %d and %d units of work", first.Spent(), second.Spent())
	}
}

func TestSpentBudgetChangesNothingOnFiveGPUs(t *testing.T) {
	t.Parallel()
	c := parseCluster(t, twoRacks)
	c.Nodes = c.Nodes[2:7]
	want := encodeReport(t, answerWithin(t, c, nil))
	if diff := cmp.Diff(want, encodeReport(t, answerWithin(t, c, placement.NewBudget(0, nil)))); diff != "" {
		t.Error(diff)
	}
}

func TestCanceledQuestionEndsWithoutAReport(t *testing.T) {
	t.Parallel()
	errStop := errors.New("stop")
	c := parseCluster(t, twoRacks)
	checks := 0
	answerWithin(t, c, placement.NewBudget(math.MaxInt64, func() error {
		checks++
		return nil
	}))
	for _, allowed := range []int{0, 3, checks / 2, checks - 1} {
		var budget *placement.Budget
		var spent int64
		budget = placement.NewBudget(math.MaxInt64, func() error {
			if allowed--; allowed >= 0 {
				return nil
			}
			spent = budget.Spent()
			return errStop
		})
		q := pipelineQuestion(t, c)
		offline(q).Budget = budget
		if r, err := planner.Answer(q); r != nil || !errors.Is(err, errStop) {
			t.Errorf("got the error %v, and a report: %t", err, r != nil)
		}
		const maxLateWork = 500_000
		if late := budget.Spent() - spent; late > maxLateWork {
			t.Errorf("it did %d units of work after its cancellation", late)
		}
	}
}

func TestPinnerEqualsPlace(t *testing.T) {
	t.Parallel()
	q := question(t, "flux1-dev", pcs(t, "1gbps", "rtx3090", "rtx3060"))
	placed, err := offline(q).Describe(q.Tables)
	if err != nil {
		t.Fatal(err)
	}
	p := placed.Forms[0]
	pinner, err := placement.NewPinner(p)
	if err != nil {
		t.Fatal(err)
	}
	for _, text := range []string{"a=1,b=56", "b=20,a=37", "a=56,b=1"} {
		if p.Constraints.Pins, err = placement.ParsePins(text); err != nil {
			t.Fatal(err)
		}
		want, wantErr := placement.Place(p, placement.Options{})
		got, gotErr := pinner.Place(p.Constraints.Pins)
		if err := errors.Join(wantErr, gotErr); err != nil {
			t.Fatal(err)
		}
		if diff := cmp.Diff(want.Stages, got.Stages); diff != "" || got.StepSeconds != want.StepSeconds {
			t.Errorf("%s: a step takes %g s instead of %g s\n%s", text, got.StepSeconds, want.StepSeconds, diff)
		}
	}
}

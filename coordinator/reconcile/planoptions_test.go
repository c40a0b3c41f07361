// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"math"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/lora"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner"
)

func askPlanner(t *testing.T, c *cluster, spec Spec, opt planner.Options, stored placement.DType) *Proposal {
	t.Helper()
	opt.Verdict = true
	first := Propose(c.snapshot, spec)
	p, err := first.Ask(opt, stored)
	if err != nil {
		t.Fatal(err)
	}
	return p
}

// TestIdleOptionsChangeNothing: on a live cluster, an option that does not bind changes no figure, and the figures are
// those of the plan that a deployment gets.
func TestIdleOptionsChangeNothing(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.node("a", 16e9)
	c.node("b", 12e9)
	spec := Spec{Model: "id-flux-fp8", Workload: Workload{Dims: words(512)}}
	want := askPlanner(t, c, spec, planner.Options{}, "")
	if step := Propose(c.snapshot, spec).Plan.Forecast.Step; want.Answer.Verdict.StepSeconds != step {
		t.Errorf("the verdict has %g s, a deployment %g s", want.Answer.Verdict.StepSeconds, step)
	}
	for name, got := range map[string]*Proposal{
		"max nodes":     askPlanner(t, c, spec, planner.Options{Limits: planner.Limits{MaxNodes: 9}}, ""),
		"max pipelines": askPlanner(t, c, spec, planner.Options{Limits: planner.Limits{MaxPipelines: 9}}, ""),
		"max degree":    askPlanner(t, c, spec, planner.Options{Limits: planner.Limits{MaxDegree: 9}}, ""),
		"own format":    askPlanner(t, c, spec, planner.Options{}, "f8_e4m3"),
	} {
		if diff := cmp.Diff(want.Answer, got.Answer) + cmp.Diff(want.Plan, got.Plan); diff != "" {
			t.Errorf("%s:\n%s", name, diff)
		}
	}
	for _, row := range askPlanner(t, c, spec, planner.Options{Changes: []string{"max-nodes=9"}}, "").Answer.WhatIf {
		if row.StepSeconds != want.Report.StepSeconds {
			t.Errorf("%+v, want %g s", row, want.Report.StepSeconds)
		}
	}
}

// TestFiguresAgreeAcrossForms: two nodes hold the dequantised weights, and one alone needs them as stored. Every figure
// for one node is that of the plan that a deployment on it gets.
func TestFiguresAgreeAcrossForms(t *testing.T) {
	t.Parallel()
	c := newCluster()
	for _, name := range []string{"a", "b"} {
		c.node(name, 16e9).Disk = 50e6 // the dequantised weights also run on one node, slowly
	}
	spec := Spec{Model: "id-flux-fp8", Split: "layers", Workload: Workload{Dims: words(512)}}
	p := askPlanner(t, c, spec, planner.Options{Explain: true}, "")
	spec.Excludes = []string{"b"}
	alone := Propose(c.snapshot, spec).Plan
	if len(p.Plan.Stages) != 2 || p.Plan.Stages[0].Stored || !alone.Stages[0].Stored {
		t.Fatalf("the plans use one form: %+v and %+v", p.Plan.Stages, alone.Stages)
	}
	r := p.Report
	got := map[string]float64{
		"verdict": p.Answer.Verdict.Baseline.StepSeconds, "single host": r.Single.StepSeconds, "if lost": r.IfLost[0].StepSeconds, "rival": r.Baselines[0].StepSeconds, "alternative": 0,
	}
	for _, a := range r.Alternatives {
		if a.Kind == "one_host" {
			got["alternative"] = a.StepSeconds
		}
	}
	for name, step := range got {
		if math.Abs(step/alone.Forecast.Step-1) > 1e-9 {
			t.Errorf("%s: %g s, a deployment on one node takes %g s", name, step, alone.Forecast.Step)
		}
	}
}

func TestBindingOptions(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.node("a", 16e9)
	c.node("b", 12e9)
	spec := Spec{Model: "id-flux-bf16", Workload: Workload{Dims: words(512)}}
	opt := planner.Options{Limits: planner.Limits{MaxNodes: 1}, Changes: []string{"stored=fp8", "memory a/cpu=32GB"}}
	p := askPlanner(t, c, spec, opt, "")
	if rows := p.Answer.WhatIf; !Infeasible(p.Err) || p.Report != nil || len(rows) != 4 || rows[0].Fits || !rows[1].Fits || !rows[2].Fits {
		t.Errorf("bf16 on one node: %v, %+v", p.Err, rows)
	}
	if small := askPlanner(t, c, spec, opt, "f8_e4m3"); small.Err != nil || len(small.Plan.Stages) != 1 || small.Report.StepSeconds != p.Answer.WhatIf[1].StepSeconds {
		t.Errorf("fp8 on one node: %v, %+v", small.Err, small.Plan.Stages)
	}
}

// TestChangesCountLoRAsAndInt8: a change is planned with the deployment's LoRAs and compute mode.
func TestChangesCountLoRAsAndInt8(t *testing.T) {
	t.Parallel()
	const layer = "double_blocks.1.img_mlp.0"
	file, err := lora.Parse([]lora.Tensor{
		{Name: layer + ".lora_A.weight", DType: tensor.BF16, Shape: tensor.Shape{256, 3072}},
		{Name: layer + ".lora_B.weight", DType: tensor.BF16, Shape: tensor.Shape{12288, 256}},
	})
	if err != nil {
		t.Fatal(err)
	}
	m := int8Model()
	m.Arch = dev.Arch()
	if m.Params, err = arch.HyperParameters(dev); err != nil {
		t.Fatal(err)
	}
	c := newCluster()
	c.snapshot.Models = append(c.snapshot.Models, m, Model{ID: "l", Name: "style", LoRA: file})
	for name, speed := range map[string]float64{"a": 2, "b": 1} {
		rates := &c.node(name, 64e9).Devices[0].Rates[1]
		rates.Linear *= speed
		rates.Int8 = 2 * rates.Linear
	}
	plain := Spec{Model: m.ID, Workload: Workload{Dims: words(512)}}
	withLoRA, withInt8 := plain, plain
	withLoRA.LoRAs, withInt8.Compute = []LoRA{{ID: "l", Name: "style", Mode: lora.Add, Strength: 1}}, ComputeInt8
	seen := map[float64]bool{}
	for _, spec := range []Spec{plain, withLoRA, withInt8} {
		got := askPlanner(t, c, spec, planner.Options{Changes: []string{"remove a"}}, "").Answer.WhatIf[1].StepSeconds
		spec.Excludes = []string{"a"}
		if want := Propose(c.snapshot, spec).Plan.Forecast.Step; math.Abs(got/want-1) > 1e-9 || seen[got] {
			t.Errorf("compute %q, %d LoRAs: %g s without a, a deployment takes %g s; before: %v", spec.Compute, len(spec.LoRAs), got, want, seen)
		}
		seen[got] = true
	}
}

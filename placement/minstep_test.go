// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import (
	"math"
	"testing"
)

// overheadProblem has ten blocks that each compute for 10 ms on one device of the given kind.
func overheadProblem(kind DeviceKind) Problem {
	device := Device{ID: "d", Kind: kind, Allocatable: 1e9, Rates: []Rate{{DType: "f32", Linear: 1e12, Attention: 1e12}}, Memory: 1e12}
	return Problem{
		Model: Model{Name: "m", ComputeDType: "f32", Runs: []Run{{Name: "blocks", Count: 10, Block: Cost{Weights: 1, Linear: 1e10}}}},
		Nodes: []Node{{ID: "a", HasModel: true, Devices: []Device{device}, Link: Link{BytesPerSecond: 1e9}}},
	}
}

func TestIssueOverlapsOnlyWithAGPU(t *testing.T) {
	for _, c := range []struct {
		kind        DeviceKind
		issue, want float64
	}{{KindGPU, 0.004, 0.1}, {KindGPU, 0.03, 0.3}, {KindCPU, 0.004, 0.14}} {
		p := overheadProblem(c.kind)
		p.Model.Runs[0].Block.Issue = c.issue
		plan, err := Place(p, Options{})
		if err != nil || math.Abs(plan.StepSeconds-c.want) > 1e-6 {
			t.Errorf("%s with %g s of issuing per block: got %+v, %v; want %g s", c.kind, c.issue, plan, err, c.want)
		}
	}
}

func TestMinStepBoundsEveryForecast(t *testing.T) {
	for _, c := range []struct {
		objective           Objective
		minStep, step, pair float64
	}{
		{Objective{}, 0.05, 0.1, 0.2},
		{Objective{}, 0.25, 0.25, 0.5},
		{Objective{Kind: ObjectivePair}, 0.25, 0.5, 0.5},
		{Objective{Kind: ObjectiveBatch, Size: 4}, 0.25, 1, 0.5},
	} {
		p := overheadProblem(KindGPU)
		p.Objective, p.Model.MinStep = c.objective, c.minStep
		placed, err := Place(p, Options{})
		if err != nil {
			t.Fatal(err)
		}
		kept, err := Forecast(p, placed.Stages, placed, Options{})
		if err != nil {
			t.Fatal(err)
		}
		for _, plan := range []*Plan{placed, kept} {
			off := math.Abs(plan.StepSeconds-c.step) + math.Abs(plan.Parts.Total()-c.step) + math.Abs(plan.Single.StepSeconds-c.step) + math.Abs(plan.Pair.StepSeconds-c.pair)
			if off > 1e-6 || !plan.Certificate.Optimal {
				t.Errorf("%+v: got %+v", c, plan)
			}
		}
	}
}

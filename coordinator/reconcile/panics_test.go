// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"errors"
	"testing"
)

func TestPanicFailsOnlyItsDeployment(t *testing.T) {
	c := newCluster()
	c.snapshot.OnPanic = func(task string, _ any) error { return errors.New("bug in " + task) }
	c.node("den", 8e9)
	spec := func(name string) Spec {
		return Spec{Name: name, Model: "id-tiny", Workload: Workload{Dims: map[string]int64{"width": 64, "height": 64, "text_tokens": 8, "batch": 1}}}
	}
	c.deploy(spec("a"))
	c.deploy(spec("bad"))
	c.deploy(spec("z"))
	c.snapshot.Specs[1].Recorded = &Recorded{} // planning dereferences its nil Model
	for _, e := range Step(c.snapshot) {
		c.snapshot.Plans = append(c.snapshot.Plans, *e.Plan)
	}
	if p := c.plan("bad"); p == nil || !p.PlannerFailed || p.Infeasible != "bug in planning deployment bad" {
		t.Errorf("the plan after a panic: %+v", p)
	}
	if !c.plan("a").hasStages() || !c.plan("z").hasStages() {
		t.Error("the other deployments have no stages")
	}
	if again := Step(c.snapshot); len(again) > 0 {
		t.Errorf("the refusal is written again: %+v", again)
	}

	c.snapshot.Specs[1].Recorded = nil
	if c.step(t); !c.plan("bad").hasStages() || c.plan("bad").PlannerFailed {
		t.Errorf("the plan after the panic has ceased: %+v", c.plan("bad"))
	}

	c.snapshot.Specs[1].Recorded = &Recorded{}
	if Faster(c.snapshot, "bad") != nil || ReviewPlan(c.snapshot, "bad") != nil || len(Step(c.snapshot)) > 0 {
		t.Error("a panic changes a working plan")
	}
}

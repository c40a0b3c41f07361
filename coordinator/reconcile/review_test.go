// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import "testing"

func TestReviewDescribesTheRunningPlan(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.node("a", 26e9)
	c.deploy(Spec{Name: "flux", Model: "id-flux-bf16", Workload: Workload{Dims: map[string]int64{"width": 512, "height": 512, "text_tokens": 512, "batch": 1}}})
	c.step(t)
	if r := ReviewPlan(c.snapshot, "flux"); r == nil || r.Plan == nil || r.Plan.IfLost[0].Continues {
		t.Fatalf("one node: %+v", r)
	}
	speed(c.node("b", 26e9), 4)
	p := ReviewPlan(c.snapshot, "flux").Plan
	if p == nil || p.Stages[0].Name != "a" || !p.IfLost[0].Continues || p.Band.Low >= p.StepSeconds || p.Band.High <= p.StepSeconds {
		t.Errorf("after a faster node joined: %+v", p)
	}
	if r := ReviewPlan(c.snapshot, "unknown"); r != nil {
		t.Errorf("an unknown deployment has a review: %+v", r)
	}
}

func TestReviewOfSharedStages(t *testing.T) {
	t.Parallel()
	c := newCluster()
	n := c.node("a", 60e9)
	n.gpu("cuda:0", 40e9)
	n.gpu("cuda:1", 40e9)
	for i := range n.Devices {
		n.Devices[i].Classes = []string{"native/1/bf16"}
	}
	spec := fluxSpec(Spec{})
	spec.Name = "flux"
	c.deploy(spec)
	c.step(t)
	speed(c.node("b", 60e9), 1e4)
	if p := ReviewPlan(c.snapshot, "flux").Plan; p == nil || len(p.Stages[0].Members) != 2 {
		t.Errorf("got %+v, want the two GPUs of a", p)
	}
}

func TestUpgradesStopOnRequest(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.node("a", 14e9)
	c.node("b", 14e9)
	speed(c.find("a"), 4)
	c.deploy(Spec{Name: "flux", Model: "id-flux-bf16", Workload: Workload{Dims: map[string]int64{"width": 512, "height": 512, "text_tokens": 512, "batch": 1}}})
	c.step(t)
	r := ReviewPlan(c.snapshot, "flux")
	if gains, err := r.Upgrades(func() bool { return false }); err != nil || len(gains) == 0 || gains[0].Kind != "device_memory" || gains[0].Node != "a" {
		t.Errorf("got %v, %v; want more memory on the fast node", gains, err)
	}
	if gains, err := r.Upgrades(func() bool { return true }); err != nil || len(gains) > 0 {
		t.Errorf("stopped at once: got %v, %v", gains, err)
	}
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"slices"
	"testing"

	"github.com/distorch/distorch/placement/planner"
)

func TestEqualMachinesPreferThatOfComfyUI(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.gpuNode("a", 48e9, 64e9)
	c.gpuNode("b", 48e9, 64e9)
	for _, name := range []string{"a", "b"} {
		p := Propose(c.snapshot, fluxSpec(Spec{Split: "layers", ComfyUI: &ClientMachine{Nodes: []string{name}, HasCoordinator: true}}))
		if p.Err != nil || len(p.Plan.Stages) != 1 || p.Plan.Stages[0].Name != name {
			t.Fatalf("ComfyUI on %s: stages %v, error %v", name, p.Plan.Stages, p.Err)
		}
		if f := p.Plan.ComfyUIForwards; f["a"] <= 0 || f["a"] != f["b"] {
			t.Errorf("ComfyUIs on either machine may share the plan, but it compares with %v", f)
		}
	}
}

func TestCacheEntryLeavesComfyUIsMachineOnlyForAClearGain(t *testing.T) {
	t.Parallel()
	// place returns the nodes of a plan. b is speedup times as fast as a, where ComfyUI runs.
	place := func(speedup, link float64, spec Spec) (names []string, seconds float64) {
		t.Helper()
		c := newCluster()
		for name, flops := range map[string]float64{"a": 50e12, "b": speedup * 50e12} {
			n := c.gpuNode(name, 48e9, 64e9)
			n.device("cuda:0").Rates = []Rates{{DType: "bf16", Elements: 1, Linear: flops, Attention: flops, Expand: 1e13, Elementwise: 1e13}}
			n.Link.BytesPerSecond = link
			d := n.device("cuda:0")
			d.Members, d.HostToDevice = []string{d.class("bf16")}, 25e9 // K and V also cross this bus
		}
		spec.ComfyUI = &ClientMachine{Nodes: []string{"a"}, HasCoordinator: true}
		p := Propose(c.snapshot, fluxSpec(spec))
		if p.Err != nil {
			t.Fatal(p.Err)
		}
		for _, s := range p.Plan.assignments() {
			names = append(names, s.Name)
		}
		return names, p.Plan.Forecast.Step
	}
	entry := Spec{Split: "layers", Cache: &CacheUse{ClaimedAt: 1}}
	for _, c := range []struct {
		speedup float64
		spec    Spec
		want    string
	}{{1.07, entry, "a"}, {1.2, entry, "b"}, {1.07, Spec{Split: "layers"}, "b"}} {
		if got, _ := place(c.speedup, 1e9, c.spec); !slices.Equal(got, []string{c.want}) {
			t.Errorf("b is %g times as fast, cache entry %t: placed on %v, want %s", c.speedup, c.spec.Cache != nil, got, c.want)
		}
	}
	_, alone := place(1, 1e9, entry)
	var small, large int
	for link := 1e9; link < 2e10; link *= 1.25 {
		_, fastest := place(1, link, Spec{})
		gain := alone / fastest
		if got, _ := place(1, link, Spec{Cache: entry.Cache}); len(got) == 2 && gain < 1.24 || len(got) == 1 && gain > 1.26 {
			t.Errorf("sequence parallelism gains %.2f at %.2g B/s, and the entry is placed on %v", gain, link, got)
		}
		if gain > 1.25 {
			large++
		} else if gain > 1.01 {
			small++
		}
	}
	if small == 0 || large == 0 {
		t.Errorf("%d links give a small gain and %d a large one; want both", small, large)
	}
}

func TestVerdictComparesWithTheMachineOfComfyUI(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.gpuNode("a", 48e9, 64e9)
	c.gpuNode("b", 48e9, 64e9)
	verdict := func(nodes ...string) *planner.Verdict {
		t.Helper()
		p := Propose(c.snapshot, fluxSpec(Spec{ComfyUI: &ClientMachine{Nodes: nodes}}))
		asked, err := p.Ask(planner.Options{Verdict: true}, "")
		if err != nil {
			t.Fatal(err)
		}
		return asked.Answer.Verdict
	}
	if got := verdict("b").Comparison; got == nil || got.Node != "b" || got.IsNodeAssumed {
		t.Errorf("ComfyUI on b: %+v", got)
	}
	if got := verdict().Comparison; got != nil {
		t.Errorf("a machine without an agent has no measured GPU, but got %+v", got)
	}
}

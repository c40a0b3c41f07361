// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"testing"

	"github.com/distorch/distorch/placement"
)

// A joining machine takes a guidance branch or a part of a queue. The running stages stay unchanged, although
// no machine has memory for two plans.
func TestPipelineJoins(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		name   string
		kind   placement.ObjectiveKind
		memory uint64
		joins  bool
	}{
		{"a step", placement.ObjectivePair, 30e9, true},
		{"a queue", placement.ObjectiveThroughput, 30e9, true},
		{"one forward", placement.ObjectiveLatency, 30e9, false},
		{"too small", placement.ObjectivePair, 1e9, false},
	} {
		c := newCluster()
		c.node("a", 30e9)
		c.deploy(Spec{Name: "d", Model: "id-flux-bf16", Objective: placement.Objective{Kind: tc.kind}, Workload: Workload{Dims: words(512)}})
		c.step(t)
		c.node("b", tc.memory)
		if got := c.step(t); len(got) > 0 {
			t.Fatalf("%s: something moved: %s", tc.name, show(got))
		}
		b := Faster(c.snapshot, "d")
		if joins := b != nil && b.Grows; joins != tc.joins {
			t.Fatalf("%s: %+v", tc.name, b)
		}
		if !tc.joins {
			continue
		}
		now, p := c.plan("d"), &b.Plan
		if len(p.Stages) != 2 || p.Stages[0].Node != now.Stages[0].Node || p.Stages[1].Pipeline != 1 || p.Stages[0].Forecast.LoadBytes != 0 || !b.Same(now) {
			t.Errorf("%s: %+v", tc.name, p.Stages)
		}
	}
}

// Both models of a pair take turns on both machines, with one guidance branch on each machine.
func TestPipelinesByTurns(t *testing.T) {
	t.Parallel()
	c := newCluster()
	for _, name := range []string{"a", "b"} {
		n := c.node(name, 96e9)
		n.gpu("cuda:0", 25e9)
	}
	for _, name := range []string{"d", "d.low"} {
		s := fluxSpec(Spec{})
		s.Name, s.Pair, s.Objective = name, "d.low", placement.Objective{Kind: placement.ObjectivePair}
		c.deploy(s)
	}
	c.step(t)
	c.room(t)
	for _, name := range []string{"d", "d.low"} {
		if p := c.plan(name); len(p.Pipelines()) != 2 || len(p.Stages) != 2 || p.Stages[0].Device != "cuda:0" || p.ByTurns != (name == "d.low") || !p.Stages[1].Aside {
			t.Errorf("%s: by turns %v, %+v", name, p.ByTurns, p.Stages)
		}
	}
}

// A manual allocation also fixes the number of pipelines.
func TestOnePipelineByHand(t *testing.T) {
	t.Parallel()
	for name, change := range map[string]func(*Spec){
		"pins":         func(s *Spec) { s.Pins = []Pin{{Node: "a", Blocks: 57}} },
		"allocation":   func(s *Spec) { s.Allocation = "a/cuda:0,18gb;a/cpu,*" },
		"virtual VRAM": func(s *Spec) { s.VirtualVRAM = 8 << 30 },
	} {
		c := newCluster()
		c.node("a", 64e9).gpu("cuda:0", 28e9)
		c.node("b", 64e9).gpu("cuda:0", 28e9)
		spec := fluxSpec(Spec{})
		spec.Name, spec.Objective = "d", placement.Objective{Kind: placement.ObjectivePair}
		change(&spec)
		c.deploy(spec)
		c.step(t)
		if p := c.plan("d"); len(p.Stages) != 1 {
			t.Errorf("%s: %s %+v", name, p.Infeasible, p.Stages)
		}
	}
}

// Two machines that could use sequence parallelism compute one guidance branch each instead, which needs no fast link.
func TestBranchesBeforeTokens(t *testing.T) {
	t.Parallel()
	c := newCluster()
	for _, name := range []string{"a", "b"} {
		c.node(name, 60e9)
	}
	c.deploy(Spec{Name: "d", Model: "id-flux-bf16", Objective: placement.Objective{Kind: placement.ObjectivePair}, Workload: Workload{Dims: words(512)}})
	c.step(t)
	if p := c.plan("d"); len(p.Pipelines()) != 2 || hasMembers(p.Stages) {
		t.Errorf("%s %+v", p.Infeasible, p.Stages)
	}
}

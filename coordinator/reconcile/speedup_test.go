// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"math"
	"testing"

	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner"
)

func TestSpeedupOverTheBestSingleNode(t *testing.T) {
	t.Parallel()
	propose := func(memory uint64, objective placement.ObjectiveKind, nodes ...string) Plan {
		t.Helper()
		c := newCluster()
		for _, name := range nodes {
			c.node(name, memory)
		}
		p := Propose(c.snapshot, fluxSpec(Spec{Objective: placement.Objective{Kind: objective}}))
		if p.Err != nil || p.Plan.Speedup == nil {
			t.Fatalf("speedup %v, error %v", p.Plan.Speedup, p.Err)
		}
		return p.Plan
	}
	alone := propose(64e9, placement.ObjectivePair, "a")
	if got := *alone.Speedup; got != (planner.Speedup{Node: "a", Forward: 1, Pair: 1}) {
		t.Errorf("one node: %+v", got)
	}
	both := propose(64e9, placement.ObjectivePair, "a", "b")
	forward, pair := alone.Forecast.Forward/both.Forecast.Forward, alone.Forecast.Pair/both.Forecast.Pair
	if got := *both.Speedup; got.Node != "a" || pair < 1.5 || math.Abs(got.Forward-forward) > 1e-9 || math.Abs(got.Pair-pair) > 1e-9 {
		t.Errorf("two nodes: %+v, want %g for a forward and %g for a pair", got, forward, pair)
	}
	if got := *propose(16e9, placement.ObjectiveLatency, "a", "b").Speedup; got != (planner.Speedup{}) {
		t.Errorf("the model fits on neither node: %+v", got)
	}
}

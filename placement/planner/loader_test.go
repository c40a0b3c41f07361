// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planner_test

import (
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner"
)

const unequalGPUs = "rtx3090}, {device: rtx3060-12gb"

func TestComparisonNeverHasAnyNumerics(t *testing.T) {
	q := question(t, "wan2.1-14b-lightning-fp8", household(t, "1gbps", unequalGPUs))
	q.Changes = []string{"numerics=any"}
	stable := answer(t, q).Verdict
	if stable.Comparison.Speedup > 1.02 || stable.Caveat != "" {
		t.Errorf("one video gains %.2f on unequal GPUs; caveat %q", stable.Comparison.Speedup, stable.Caveat)
	}
	if change := stable.WhatIf[0]; change.Speedup < 1.2 || change.Comparison.Speedup > 1.02 {
		t.Errorf("after the change, the steps gain %.2f, and ComfyUI %.2f", change.Speedup, change.Comparison.Speedup)
	}
	offline(q).Constraints.Numerics = placement.NumericsAny
	loose := answer(t, q).Verdict
	if diff := cmp.Diff(stable.Lines()[0], loose.Lines()[0]); diff != "" {
		t.Error(diff)
	}
	if loose.Speedup < 1.2 || !strings.Contains(loose.Caveat, "needs a deployment with --numerics any") {
		t.Errorf("with any numerics, the steps gain %.2f; caveat %q", loose.Speedup, loose.Caveat)
	}
}

func TestEqualGPUsShareTokensUnlessTheirTestHasFailed(t *testing.T) {
	q := question(t, "wan2.1-14b-lightning-fp8", household(t, "1gbps", "rtx3090, count: 2"))
	if v := answer(t, q).Verdict; v.Comparison.Speedup < 1.5 || !strings.Contains(v.Caveat, "only if a test at load") {
		t.Errorf("one video gains %.2f; caveat %q", v.Comparison.Speedup, v.Caveat)
	}
	offline(q).KnowsInvariance = true
	if c := answer(t, q).Verdict.Comparison; c.Speedup > 1.02 {
		t.Errorf("one video gains %.2f on GPUs that are not batch-invariant", c.Speedup)
	}
}

func TestPairSharesTokensAndPaysForTheSwap(t *testing.T) {
	q := question(t, "wan2.2-14b-lightning-fp8", household(t, "1gbps", "rtx3090, count: 2"))
	pair := answer(t, q).Verdict.Comparison
	if pair.Speedup < 1.5 {
		t.Errorf("a pair: %s", pair.Text)
	}
	single := compare(t, "wan2.1-14b-lightning-fp8", offline(q).Cluster)
	if pair.Distorch.LoadSeconds < single.Distorch.LoadSeconds+1 {
		t.Errorf("a pair loads for %.1f s per video, and one model for %.1f s", pair.Distorch.LoadSeconds, single.Distorch.LoadSeconds)
	}
}

func TestNumericsTokensJoinsDifferentGPUs(t *testing.T) {
	for _, gpus := range []string{unequalGPUs, "rtx4070}, {device: rtx3090"} { // only the RTX 4070 multiplies in fp8
		q := question(t, "wan2.2-14b-lightning-fp8", household(t, "1gbps", gpus))
		offline(q).Constraints.Numerics, offline(q).Arithmetic.Precision = placement.NumericsTokens, kernels.Fastest
		placed, err := q.Source.Place(q.Tables, placement.Objective{}, planner.Limits{}, planner.Brief)
		if err != nil || placed.Plan == nil {
			t.Fatal(err, placed)
		}
		if s := placed.Plan.Stages[0]; len(s.Members) != 2 || !strings.Contains(placed.Caveat, "--numerics tokens") {
			t.Errorf("%s: %d members of class %s; caveat %q", gpus, len(s.Members), s.Class, placed.Caveat)
		}
	}
}

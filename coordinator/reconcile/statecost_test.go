// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"math"
	"testing"

	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner"
)

// On a link that is too slow for K and V, the verdict offers state bits, and a deployment with them gets that plan.
func TestOfferedStateBitsGiveMembers(t *testing.T) {
	t.Parallel()
	c := newCluster()
	for _, name := range []string{"a", "b"} {
		n := c.node(name, 60e9)
		n.gpu("cuda:0", 60e9)
		n.Link.BytesPerSecond = 1e7
		for i := range n.Devices {
			n.Devices[i].Classes = []string{"native/1/bf16"}
		}
	}
	spec, opt := fluxSpec(Spec{}), planner.Options{Steps: 6}
	exact := askPlanner(t, c, spec, opt, "")
	offered := exact.Answer.Verdict.Comparison.Approximations
	if len(offered) != 1 {
		t.Fatalf("approximations %+v", offered)
	}
	spec.StateBits = offered[0].StateBits
	coded := askPlanner(t, c, spec, opt, "")
	if s := coded.Plan.Stages[0]; len(s.Members) != 2 || s.Exchange != string(placement.ExchangeState) {
		t.Errorf("%d members with the exchange %q", len(s.Members), s.Exchange)
	}
	if got := coded.Answer.Verdict.Comparison.Speedup; math.Abs(got/offered[0].Speedup-1) > 0.005 {
		t.Errorf("the speed-up is %g, but %g was offered", got, offered[0].Speedup)
	}
}

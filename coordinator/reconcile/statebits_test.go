// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/model/graph"
)

func TestStateBitsLeaveOutOlderAgents(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.node("a", 64e9)
	c.node("old", 64e9).OpSet = graph.StateOpSet - 1
	p := Propose(c.snapshot, fluxSpec(Spec{StateBits: 3}))
	if p.Err != nil || p.Plan.Numerics != "equals one device (native/1+state3)" {
		t.Fatalf("%q, %v", p.Plan.Numerics, p.Err)
	}
	if !slices.ContainsFunc(p.Plan.Unused, func(u Unused) bool { return u.Node == "old" && strings.Contains(u.Reason, "too old for state bits") }) {
		t.Errorf("unused: %+v", p.Plan.Unused)
	}
}

func TestPlanThatIgnoresStateBitsIsReplaced(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.node("a", 64e9)
	c.deploy(fluxSpec(Spec{}))
	c.step(t)
	c.snapshot.Specs[0].StateBits = 3 // in the same generation, which an older leader has placed
	c.step(t)
	if p := c.plan("d"); p.StateBits != 3 || !strings.HasSuffix(p.Stages[0].Class, "+state3") {
		t.Errorf("%d bits, %s", p.StateBits, p.Numerics)
	}
}

// Members on older agents never release their devices, so the models of a pair share tokens only with memory for both.
func TestPairWithStateBitsNeverAlternatesOnOlderAgents(t *testing.T) {
	t.Parallel()
	for _, memory := range []uint64{96e9, 32e9} {
		c := newCluster()
		for _, name := range []string{"a", "b"} {
			n := c.node(name, memory)
			n.Members, n.Sharing, n.Turns = true, sharingForOthers, true
		}
		c.pair()
		for i := range c.snapshot.Specs {
			c.snapshot.Specs[i].StateBits = 3
		}
		c.step(t)
		c.room(t)
		high, low := c.plan("d"), c.plan("d.low")
		if !high.IsGrouped() || high.ByTurns || low.ByTurns || low.IsGrouped() != (memory > 32e9) {
			t.Errorf("with %d bytes: groups %t and %t, by turns %t and %t; %s", memory, high.IsGrouped(), low.IsGrouped(), high.ByTurns, low.ByTurns, low.Infeasible)
		}
	}
}

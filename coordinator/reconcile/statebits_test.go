// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"strings"
	"testing"
)

func TestStateBitsHaveTheirOwnClass(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.node("a", 64e9)
	p := Propose(c.snapshot, fluxSpec(Spec{StateBits: 3}))
	if p.Err != nil || p.Plan.Numerics != "equals one device (native/1+state3)" {
		t.Fatalf("%q, %v", p.Plan.Numerics, p.Err)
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

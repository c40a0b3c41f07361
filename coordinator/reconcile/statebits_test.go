// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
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

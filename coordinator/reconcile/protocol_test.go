// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"strings"
	"testing"
)

func TestDeploymentWaitsForTheUpgradeOfItsNode(t *testing.T) {
	t.Parallel()
	const fix = "upgrade distorch on b"
	c := newCluster()
	c.node("a", 16e9)
	c.node("b", 16e9)
	c.deploy(fluxSpec(Spec{Split: "layers"}))
	c.step(t)
	c.find("b").Pause = &Pause{Detail: fix, IsForUpgrade: true}
	c.step(t)
	if p := c.plan("d"); p.hasStages() || !p.Paused || !strings.Contains(p.Infeasible, "it waits for an upgrade: "+fix) {
		t.Fatalf("with another protocol: %+v", p)
	}
	c.node("b", 16e9).Incarnation = "b2"
	c.step(t)
	if p := c.plan("d"); len(p.Stages) != 2 || p.Paused {
		t.Errorf("after the upgrade: %+v", p)
	}
}

func TestNodeOfAnotherProtocolGivesNoFile(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.node("old", 64e9).Pause = &Pause{Detail: "upgrade it", IsForUpgrade: true}
	held := len(c.snapshot.Holders)
	c.node("a", 64e9)
	c.snapshot.Holders = c.snapshot.Holders[:held]
	for i := range c.snapshot.Holders {
		c.snapshot.Holders[i].Content, c.snapshot.Holders[i].Sums = "good", "s"
	}
	if p := Propose(c.snapshot, fluxSpec(Spec{})); p.Plan.hasStages() || !p.Plan.Paused || !Infeasible(p.Err) {
		t.Errorf("%v: %+v", p.Err, p.Plan)
	}
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"testing"

	"github.com/distorch/distorch/placement"
)

// newGroupCluster returns two equal PCs that share the tokens of the claimed cache entry d.
func newGroupCluster(t *testing.T) *cluster {
	t.Helper()
	c := newCluster()
	for _, name := range []string{"a", "b"} {
		n := c.node(name, 60e9)
		n.Load, n.Link.BytesPerSecond = 1e8, 8e6
	}
	c.deploy(fluxSpec(Spec{Cache: &CacheUse{ClaimedAt: 1}}))
	if c.step(t); !c.plan("d").IsGrouped() {
		t.Fatalf("the PCs share no stage: %+v", c.plan("d").Stages)
	}
	return c
}

func (c *cluster) setPrefersReplicas(to bool) {
	c.snapshot.Specs[0].PrefersReplicas = to
	c.snapshot.Specs[0].Generation++
}

func setFastLinks(c *cluster) {
	*c.find("a").Link, *c.find("b").Link = Link{BytesPerSecond: 1e10}, Link{BytesPerSecond: 1e10}
}

func TestGroupGivesWayToReplicas(t *testing.T) {
	t.Parallel()
	queue := Demand{Ready: 8, Expected: 1600, AnyClass: true}
	for _, tc := range []struct {
		name          string
		current, want bool
		demand        Demand
		change        func(*cluster)
	}{
		{"a queue", false, true, queue, nil},
		{"a single image", false, false, Demand{Ready: 1, Expected: 2000}, nil},
		{"a group with a good forecast", false, false, queue, setFastLinks},
		{"whose leader is faster alone", false, true, queue, func(c *cluster) { setFastLinks(c); c.snapshot.Specs[0].HasSlowGroup = true }},
		{"an explicit split", false, false, queue, func(c *cluster) { c.snapshot.Specs[0].Split = "tokens" }},
		{"the next queue", true, true, queue, nil},
		{"many single images after a queue", true, false, Demand{Ready: 1, Expected: 2000}, nil},
	} {
		c := newGroupCluster(t)
		if tc.current {
			c.setPrefersReplicas(true)
			c.settle(t)
		}
		if tc.change != nil {
			tc.change(c)
		}
		if got := PrefersReplicas(c.snapshot, c.snapshot.Specs[0], tc.demand, 1, false); got != tc.want {
			t.Errorf("%s: it prefers replicas: %v; the plan takes %+v", tc.name, got, c.plan("d").Forecast)
		}
	}
}

func TestSwitchProtectsOtherClientsAndTheNumericsClass(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		name                                 string
		current, isShared, changesClass, one bool
		want                                 bool
	}{
		{name: "a queue changes the class", changesClass: true, want: true},
		{name: "not with numerics one", changesClass: true, one: true},
		{name: "numerics one within a class", one: true, want: true},
		{name: "another client uses the group", isShared: true},
		{name: "the group returns for two clients", current: true, isShared: true},
		{name: "not in another class", current: true, isShared: true, changesClass: true, want: true},
		{name: "nor with numerics one", current: true, one: true, changesClass: true, want: true},
		{name: "but for a single client", current: true, changesClass: true},
	} {
		c, d := newGroupCluster(t), Demand{Ready: 8, Expected: 1600, AnyClass: true}
		if tc.current {
			c.setPrefersReplicas(true)
			c.settle(t)
			d = Demand{Ready: 1, Expected: 2000}
		}
		if tc.changesClass {
			c.plan("d").Numerics = "equals one device (another class)"
		}
		if tc.one {
			c.snapshot.Specs[0].Numerics = string(placement.NumericsOne)
		}
		if got := PrefersReplicas(c.snapshot, c.snapshot.Specs[0], d, 1, tc.isShared); got != tc.want {
			t.Errorf("%s: it prefers replicas: %v", tc.name, got)
		}
	}
}

func TestPlanOnSeveralNodesKeepsItsNumericsClass(t *testing.T) {
	t.Parallel()
	for numerics, want := range map[placement.Numerics]bool{placement.NumericsOne: true, placement.NumericsStable: false} {
		c := newCluster()
		c.node("a", 16e9)
		c.node("b", 16e9)
		c.deploy(fluxSpec(Spec{PrefersReplicas: true, Numerics: string(numerics)}))
		c.step(t)
		c.plan("d").Numerics = "equals one device (another class)"
		if got := PrefersReplicas(c.snapshot, c.snapshot.Specs[0], Demand{Ready: 1, Expected: 20}, 1, false); got != want {
			t.Errorf("with numerics %s, it prefers replicas: %v", numerics, got)
		}
	}
}

func TestGroupReturnsAfterReplicas(t *testing.T) {
	t.Parallel()
	c := newGroupCluster(t)
	c.setPrefersReplicas(true)
	c.setDemand("d", Demand{Ready: 8, Expected: 1600})
	if c.settle(t); c.plan("d").IsGrouped() || len(c.plan("d").Replicas) != 1 {
		t.Errorf("for a queue: %+v, replicas on %q", c.plan("d").Stages, c.replicaNodes("d"))
	}
	c.setPrefersReplicas(false)
	c.setDemand("d", Demand{})
	if c.settle(t); !c.plan("d").IsGrouped() || len(c.plan("d").Replicas) > 0 {
		t.Errorf("for single images: %+v, replicas on %q", c.plan("d").Stages, c.replicaNodes("d"))
	}
}

func TestPreferenceForReplicasYieldsToMemory(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.node("a", 16e9)
	c.node("b", 16e9)
	c.deploy(fluxSpec(Spec{PrefersReplicas: true}))
	if c.step(t); len(c.plan("d").nodes()) != 2 {
		t.Errorf("a model that fits on no single PC: %s %+v", c.plan("d").Infeasible, c.plan("d").Stages)
	}
}

func TestSwitchIsCheapIfAgentsKeepTheirWeights(t *testing.T) {
	t.Parallel()
	c := newGroupCluster(t)
	if !PrefersReplicas(c.snapshot, c.snapshot.Specs[0], Demand{Ready: 2, Expected: 8, AnyClass: true}, 1, false) {
		t.Error("a short queue keeps the group")
	}
	c.setPrefersReplicas(true)
	if c.apply(Step(c.snapshot)); len(c.plan("d").Replicas) != 1 || c.plan("d").Forecast.Load > 0 {
		t.Errorf("the first write has replicas on %q, and loads for %g s", c.replicaNodes("d"), c.plan("d").Forecast.Load)
	}
	if PrefersReplicas(c.snapshot, c.snapshot.Specs[0], Demand{Ready: 1, Expected: 2}, 1, false) {
		t.Error("a short image does not get the group back")
	}
}

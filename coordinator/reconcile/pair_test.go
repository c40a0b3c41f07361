// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/placement"
)

// pair deploys two models of which one is used at a time.
func (c *cluster) pair() {
	for _, name := range []string{"d", "d.low"} {
		s := fluxSpec(Spec{})
		s.Name, s.Pair = name, "d.low"
		c.deploy(s)
	}
}

// room fails if the plans use more memory than a node has.
func (c *cluster) room(t *testing.T) {
	t.Helper()
	w := newReconciler(c.snapshot)
	var plans []*Plan
	for i := range c.snapshot.Plans {
		plans = append(plans, &c.snapshot.Plans[i])
	}
	for i := range w.nodes {
		n := &w.nodes[i]
		use := w.usedByPlans(n.ID, plans...)
		if use.host > n.hostMemory() {
			t.Errorf("plans take %d bytes of %s's RAM, which has %d", use.host, n.Name, n.hostMemory())
		}
		for k := range n.Devices {
			d := &n.Devices[k]
			if use.devices[d.Name] += retainedOn(n, d, plans); use.devices[d.Name] > n.memory(d) {
				t.Errorf("plans take %d bytes of %s/%s, which has %d", use.devices[d.Name], n.Name, d.Name, n.memory(d))
			}
		}
	}
}

func TestPairs(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		set     func(c *cluster)
		byTurns bool
		aside   bool
		least   float64 // minimum seconds of a switch
		most    float64
	}{
		"one card, full of either":                             {func(c *cluster) { c.node("a", 96e9).gpu("cuda:0", 25e9) }, true, true, 2, 3},
		"one card, the second comes from RAM behind computing": {func(c *cluster) { c.node("a", 96e9).gpu("cuda:0", 28e9) }, false, true, 0, 0},
		"one card, RAM that is short": {func(c *cluster) {
			n := c.node("a", 8e9)
			n.gpu("cuda:0", 28e9)
		}, true, false, 20, 30},
		"a card for each": {func(c *cluster) {
			c.node("a", 64e9).gpu("cuda:0", 28e9)
			c.node("b", 64e9).gpu("cuda:0", 28e9)
		}, false, true, 0, 0},
		"room for both":     {func(c *cluster) { c.node("a", 64e9).gpu("cuda:0", 60e9) }, false, true, 0, 0},
		"a processor alone": {func(c *cluster) { c.node("a", 32e9) }, true, false, 20, 30},
		"two processors, which hold one together": {func(c *cluster) {
			c.node("a", 16e9)
			c.node("b", 16e9)
		}, true, false, 10, 20},
	} {
		t.Run(name, func(t *testing.T) {
			cl := newCluster()
			c.set(cl)
			cl.pair()
			cl.step(t)
			cl.room(t)
			high, low := cl.plan("d"), cl.plan("d.low")
			if high.Infeasible != "" || low.Infeasible != "" {
				t.Fatalf("%q, %q", high.Infeasible, low.Infeasible)
			}
			if high.ByTurns || low.ByTurns != c.byTurns {
				t.Errorf("by turns: %v, %v\n%+v\n%+v", high.ByTurns, low.ByTurns, high.Stages, low.Stages)
			}
			for _, s := range []float64{Switch(high, low), Switch(low, high)} {
				if s < c.least || s > c.most {
					t.Errorf("a switch takes %g s", s)
				}
			}
			if low.Forecast.Switch != Switch(low, high) || low.Stages[0].Aside != c.aside {
				t.Errorf("the plan says %g s, weights in RAM %v", low.Forecast.Switch, low.Stages[0].Aside)
			}
		})
	}
}

// When one model's node is lost, both models take turns on the other node. Another deployment does not get
// the memory that they share.
func TestPairsLoseANode(t *testing.T) {
	t.Parallel()
	cl := newCluster()
	cl.node("a", 32e9)
	cl.node("b", 32e9)
	cl.pair()
	for i := range cl.snapshot.Specs {
		cl.snapshot.Specs[i].Split = "layers"
	}
	cl.step(t)
	if high, low := cl.plan("d"), cl.plan("d.low"); Switch(high, low) != 0 || high.Stages[0].Name == low.Stages[0].Name {
		t.Fatalf("both on %s", high.Stages[0].Name)
	}
	kept := cl.plan("d.low").Epoch
	cl.drop(cl.plan("d").Stages[0].Name)
	cl.step(t)
	cl.room(t)
	high, low := cl.plan("d"), cl.plan("d.low")
	if !high.ByTurns || low.Epoch != kept || high.Stages[0].Name != low.Stages[0].Name || Switch(low, high) == 0 {
		t.Errorf("%+v\n%+v", high, low)
	}
	third := fluxSpec(Spec{})
	third.Name = "other"
	cl.deploy(third)
	cl.step(t)
	cl.room(t)
	if p := cl.plan("other"); p == nil || p.Infeasible == "" {
		t.Errorf("a third model has room: %+v", p)
	}
}

// Models that take turns must not use a partitioned link either, because such a plan would be replaced again
// and again. The loaded stages stay.
func TestPairsApart(t *testing.T) {
	t.Parallel()
	cl := newCluster()
	cl.node("a", 16e9)
	cl.node("b", 16e9)
	apart := []Blame{{Node: "n-a", Incarnation: "a1", Peer: "n-b", Why: "no route"}}
	cl.snapshot.Blames = apart
	cl.pair()
	cl.step(t)
	for _, name := range []string{"d", "d.low"} {
		if p := cl.plan(name); len(p.Stages) != 0 || !strings.Contains(p.Infeasible, "do not reach each other") {
			t.Errorf("%s: %q on %+v", name, p.Infeasible, p.Stages)
		}
	}
	cl.snapshot.Blames = nil
	cl.step(t)
	if p := cl.plan("d.low"); len(p.Stages) != 2 || !p.ByTurns {
		t.Fatalf("placed as %+v", p)
	}
	cl.snapshot.Blames = apart
	if e := cl.step(t); len(e) != 0 {
		t.Errorf("what is loaded is given up: %+v", e)
	}
}

// twoGPUs returns a cluster of one node with two batch-invariant GPUs that each hold one model.
func twoGPUs(ram uint64) *cluster {
	c := newCluster()
	n := c.node("a", ram)
	n.gpu("cuda:0", 24.5e9)
	n.gpu("cuda:1", 24.5e9)
	for i := range n.Devices {
		n.Devices[i].Classes = []string{"native/1/bf16"}
	}
	return c
}

func (c *cluster) pairForOneForward() {
	c.pair()
	for i := range c.snapshot.Specs {
		c.snapshot.Specs[i].Objective = placement.Objective{Kind: placement.ObjectiveLatency}
	}
}

func TestPairSharesTokens(t *testing.T) {
	t.Parallel()
	c := twoGPUs(128e9)
	c.pairForOneForward()
	c.step(t)
	c.room(t)
	high, low := c.plan("d"), c.plan("d.low")
	if len(high.Stages[0].Members) != 2 || !hasSameDevices(high, low) || !low.ByTurns {
		t.Fatalf("by turns %t\n%+v\n%+v", low.ByTurns, high.Stages, low.Stages)
	}
	if s := Switch(high, low); !high.Stages[0].Aside || !low.Stages[0].Aside || s < 2 || s > 3 || low.Forecast.Switch != Switch(low, high) {
		t.Errorf("a swap takes %g s, and %g s by the plan", s, low.Forecast.Switch)
	}
	if e := c.step(t); len(e) != 0 {
		t.Errorf("the plans change again: %s", show(e))
	}
}

func TestPairWaitsInRAMOnceForAllMembers(t *testing.T) {
	t.Parallel()
	const weights, blocks = 4000, 40
	member := func(node string, without ...string) Member {
		return Member{Seat: Seat{Node: node, Stored: true, Forecast: StageForecast{RAMCopyBytes: weights}}, Without: without}
	}
	s := Stage{Blocks: blocks, Split: "tokens", Members: []Member{member("a"), member("a"), member("b"), member("a", "txt")}}
	for k, want := range []uint64{weights, weights / blocks, weights, weights} {
		if got := s.unpooledCopyBytes(k, &s.Members[k].Seat); got != want {
			t.Errorf("member %d adds %d bytes, want %d", k, got, want)
		}
	}
}

func TestPairWithoutAGroup(t *testing.T) {
	t.Parallel()
	slowDisk := twoGPUs(16e9)
	slowDisk.find("a").Load = 1e7
	for name, c := range map[string]*cluster{"a swap from a slow disk": slowDisk} {
		c.pairForOneForward()
		c.step(t)
		c.room(t)
		high, low := c.plan("d"), c.plan("d.low")
		if !low.hasStages() || high.IsGrouped() || low.IsGrouped() || low.ByTurns {
			t.Errorf("%s: by turns %t\n%+v\n%+v", name, low.ByTurns, high.Stages, low.Stages)
		}
	}
}

func TestGroupsWithOtherLeadersNeverTakeTurns(t *testing.T) {
	t.Parallel()
	c := twoGPUs(128e9)
	c.pairForOneForward()
	c.step(t)
	s := &c.plan("d").Stages[0]
	slices.Reverse(s.Members)
	s.Seat = s.Members[0].Seat
	low := Propose(c.snapshot, c.snapshot.Specs[1]).Plan
	if !low.hasStages() || low.ByTurns && len(low.Stages[0].Members) > 0 {
		t.Errorf("by turns %t: %+v", low.ByTurns, low.Stages)
	}
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import "testing"

// A clearly faster plan replaces a working one, and is loaded beside it if there is memory for both.
func TestFaster(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.node("a", 26e9)
	c.deploy(Spec{Name: "flux", Model: "id-flux-bf16", Split: "layers", Workload: Workload{Dims: map[string]int64{"width": 512, "height": 512, "text_tokens": 512, "batch": 1}}})
	c.step(t)
	join := func(memory uint64, faster float64) {
		n := c.node("b", memory)
		for i := range n.Devices[0].Rates {
			n.Devices[0].Rates[i].Linear *= faster
			n.Devices[0].Rates[i].Attention *= faster
		}
	}
	for _, tc := range []struct {
		name   string
		memory uint64
		faster float64
		want   bool
		beside bool
	}{
		{name: "nobody else"},
		{name: "hardly faster", memory: 26e9, faster: 1.1},
		{name: "faster", memory: 26e9, faster: 4, want: true, beside: true},
		{name: "it takes both nodes, and a has no room for two plans", memory: 13e9, faster: 40, want: true},
	} {
		c.drop("b")
		if tc.memory > 0 {
			join(tc.memory, tc.faster)
		}
		if got := c.step(t); len(got) > 0 {
			t.Fatalf("%s: something moved: %s", tc.name, show(got))
		}
		b := Faster(c.snapshot, "flux")
		if b == nil != !tc.want || b != nil && (b.Beside != tc.beside || b.Plan.Forecast.Step >= b.Step/(1+minReplanGain)) {
			t.Errorf("%s: %+v", tc.name, b)
		}
	}
	for _, tc := range []struct {
		step, load float64
		steps      uint64
		leaves     string
		want       bool
	}{{1.9, 20, 0, "", false}, {2.1, 20, 0, "", true}, {1.9, 20, 100, "", true}, {1, 20, 0, "node a is drained", true}} {
		b := Better{Step: tc.step, Leaves: tc.leaves, Plan: Plan{Forecast: Forecast{Step: 1, Load: tc.load}}}
		if b.Pays(tc.steps) != tc.want {
			t.Errorf("%+v: %v", tc, !tc.want)
		}
	}
	// A node that failed to load a next plan is excluded from further ones until it restarts.
	c.node("c", 26e9)
	speed(c.find("c"), 3)
	c.drop("b")
	join(26e9, 4)
	c.snapshot.Blames = []Blame{{Node: "n-b", Incarnation: c.find("b").Incarnation, Peer: c.plan("flux").DeploymentID, Why: "no room"}}
	if b := Faster(c.snapshot, "flux"); b == nil || b.Plan.Stages[0].Name != "c" || len(b.Plan.Barred) > 0 {
		t.Errorf("refused by b: %+v", b)
	}
	c.find("b").Incarnation += "2"
	if b := Faster(c.snapshot, "flux"); b == nil || b.Plan.Stages[0].Name != "b" {
		t.Errorf("b has started anew: %+v", b)
	}
	c.snapshot.Blames = nil
	c.drop("c")
	// Other deployments cannot use the memory of a plan that is loading beside the current one.
	c.drop("b")
	join(26e9, 4)
	next := Faster(c.snapshot, "flux").Plan
	c.snapshot.Nexts = []Plan{next}
	c.deploy(Spec{Name: "other", Model: "id-flux-bf16", Workload: Workload{Dims: map[string]int64{"width": 512, "height": 512, "text_tokens": 512, "batch": 1}}})
	if c.step(t); len(c.plan("other").Stages) > 0 {
		t.Errorf("there was room for three: %s", c.plan("other").Stages[0].Name)
	}
}

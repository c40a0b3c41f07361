// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/placement"
)

// archipelago returns a cluster with a CPU node of each name, with the given memory and link rate.
func archipelago(memory uint64, rate float64, label string, names ...string) *cluster {
	c := newCluster()
	for _, name := range names {
		n := c.node(name, memory)
		n.Island, n.Link.BytesPerSecond = label, rate
	}
	return c
}

// sharers returns the names of the nodes of a plan's tensor-parallel stage.
func sharers(p *Plan) string {
	var names []string
	for _, s := range p.Stages {
		for _, m := range s.Members {
			if s.isIsland() {
				names = append(names, m.Name)
			}
		}
	}
	return strings.Join(names, "+")
}

func TestWhichNodesShareWeights(t *testing.T) {
	t.Parallel()
	cards := func(c *cluster) {
		for i := range c.snapshot.Nodes {
			c.snapshot.Nodes[i].gpu("cuda:0", 20e9)
		}
	}
	tooSmallAlone := func(c *cluster) { // otherwise they share tokens
		for i := range c.snapshot.Nodes {
			c.snapshot.Nodes[i].Devices[0].Allocatable = 16e9
		}
	}
	for name, c := range map[string]struct {
		label  string
		spec   Spec
		change func(*cluster)
		want   string
		says   string
	}{
		"an island":            {"x", Spec{}, tooSmallAlone, "a+b", "equals one device (native/1)"},
		"no label":             {"", Spec{}, nil, "", ""},
		"no label, asked for":  {"", Spec{Split: "tensor"}, nil, "a+b", "equals one device (native/1)"},
		"parts of sums":        {"", Spec{Split: "sums"}, nil, "a+b", "stable for this plan (native/1/bf16/tp2)"},
		"cut by layers":        {"x", Spec{Split: "layers"}, nil, "", ""},
		"two islands":          {"x", Spec{Split: "tensor"}, func(c *cluster) { c.find("b").Island = "y" }, "", "the same label island or none"},
		"measured to be slow":  {"x", Spec{}, func(c *cluster) { c.find("a").Peers = []PeerLink{{Node: "n-b", BytesPerSecond: 1e7}} }, "", ""},
		"one is excluded":      {"x", Spec{Split: "tensor", Excludes: []string{"b"}}, nil, "", "no devices share weights"},
		"PyTorch":              {"x", Spec{}, cards, "", ""},
		"PyTorch, asked for":   {"", Spec{Split: "tensor"}, cards, "a+b", "stable for this plan (torch/2/x/bf16/tp2)"},
		"PyTorch, one's bits":  {"", Spec{Split: "tensor", Numerics: "one"}, cards, "", "with numerics one only on native engines"},
		"a card and no card":   {"", Spec{Split: "tensor"}, func(c *cluster) { c.find("a").gpu("cuda:0", 20e9) }, "", "devices of one numerics class"},
		"they miss each other": {"x", Spec{}, func(c *cluster) { c.snapshot.Blames = []Blame{{Node: "n-a", Incarnation: "a1", Peer: "n-b"}} }, "", ""},
	} {
		cl := archipelago(64e9, 25e9, c.label, "a", "b")
		if c.change != nil {
			c.change(cl)
		}
		p := Propose(cl.snapshot, fluxSpec(c.spec))
		if p.Err != nil {
			t.Errorf("%s: %v", name, p.Err)
			continue
		}
		if got := sharers(&p.Plan); got != c.want || !strings.Contains(p.Plan.Numerics+strings.Join(p.Plan.Notes, "\n"), c.says) {
			t.Errorf("%s: shared by %q, %s, %q", name, got, p.Plan.Numerics, p.Plan.Notes)
		}
		if name != "an island" && strings.Contains(p.Explanation, "none can hold") {
			t.Errorf("%s: %s", name, p.Explanation)
		}
		if err := p.Explain(); err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// An island removes no option: if its links are slow, its nodes use sequence parallelism like any others.
func TestIslandThatSharesTokens(t *testing.T) {
	t.Parallel()
	var steps []float64
	for _, label := range []string{"", "x"} {
		cl := archipelago(64e9, 1e8, label, "a", "b")
		p := Propose(cl.snapshot, fluxSpec(Spec{}))
		if p.Err != nil || p.Plan.Stages[0].Split != string(placement.SplitTokens) {
			t.Fatalf("label %q: %v, %+v", label, p.Err, p.Plan.Stages)
		}
		steps = append(steps, p.Plan.Forecast.Step)
	}
	if steps[0] != steps[1] {
		t.Errorf("steps take %v", steps)
	}
}

// Each node's share follows its speed and is counted on that node. A node without enough memory is left out.
func TestMemoryOfIsland(t *testing.T) {
	t.Parallel()
	cl := archipelago(20e9, 25e9, "", "a", "b", "c")
	cl.find("a").Devices[0].Allocatable = 1e9
	for i := range cl.find("c").Devices[0].Rates {
		r := &cl.find("c").Devices[0].Rates[i]
		r.Linear, r.Attention = 1.5*r.Linear, 1.5*r.Attention
	}
	p := Propose(cl.snapshot, fluxSpec(Spec{Split: "tensor"}))
	if p.Err != nil || sharers(&p.Plan) != "b+c" {
		t.Fatalf("%v, %+v", p.Err, p.Plan.Stages)
	}
	m := p.Plan.Stages[0].Members
	if m[1].Share < 0.55 || m[1].Share > 0.65 {
		t.Errorf("the faster one has %v", m[1].Share)
	}
	for _, m := range m {
		if taken := float64(Taken(m.Node, &p.Plan)[cpu]); taken < m.Share*23e9 || taken > m.Share*23e9+2e9 {
			t.Errorf("%s has %v of the weights, and %v bytes", m.Name, m.Share, taken)
		}
	}
}

// Each GPU of an island offloads the weights that it cannot hold to the RAM of its own node.
func TestIslandStreams(t *testing.T) {
	t.Parallel()
	cl := archipelago(16e9, 25e9, "", "a", "b")
	for i := range cl.snapshot.Nodes {
		cl.snapshot.Nodes[i].gpu("cuda:0", 8e9)
	}
	p := Propose(cl.snapshot, fluxSpec(Spec{Split: "tensor"}))
	if p.Err != nil || sharers(&p.Plan) != "a+b" {
		t.Fatalf("%v, %+v", p.Err, p.Plan.Stages)
	}
	for _, m := range p.Plan.Stages[0].Members {
		if f := m.Forecast; len(m.Tiers) == 0 || f.PeakBytes > 8e9 || f.HostPeakBytes < 4e9 || f.HostPeakBytes > 8e9 {
			t.Errorf("%+v", m)
		}
	}
}

// The loss of any rank, by any cause, needs a new plan.
func TestLostRankOfIsland(t *testing.T) {
	t.Parallel()
	for says, lose := range map[string]func(*cluster){
		"node b lost":             func(c *cluster) { c.drop("b") },
		"node b restarted":        func(c *cluster) { c.find("b").Incarnation = "b2" },
		"do not reach each other": func(c *cluster) { c.snapshot.Blames = []Blame{{Node: "n-b", Incarnation: "b1", Peer: "n-c"}} },
	} {
		cl := archipelago(64e9, 25e9, "", "a", "b", "c")
		cl.deploy(Spec{Name: "d", Model: "id-flux-bf16", Workload: Workload{Dims: words(512)}, Split: "tensor"})
		cl.step(t)
		if got := sharers(cl.plan("d")); got != "a+b+c" {
			t.Fatalf("shared by %q", got)
		}
		if b := Faster(cl.snapshot, "d"); b != nil {
			t.Errorf("there is a faster plan: %s", b.Plan.Cause)
		}
		lose(cl)
		cl.step(t)
		p := cl.plan("d")
		want := map[string][]string{"node b lost": {"a+c"}, "node b restarted": {"a+b+c"}, "do not reach each other": {"a+b", "a+c"}}[says]
		if p.Epoch != 2 || !strings.Contains(p.Cause, says) || !slices.Contains(want, sharers(p)) {
			t.Errorf("%s: epoch %d on %q, for %q", says, p.Epoch, sharers(p), p.Cause)
		}
	}
}

// A node that has enough memory but no partner for tensor parallelism is not reported as short of memory.
func TestNodeOutsideOfIsland(t *testing.T) {
	t.Parallel()
	cl := archipelago(64e9, 25e9, "", "a", "b", "c")
	cl.find("c").Island = "alone"
	p := Propose(cl.snapshot, fluxSpec(Spec{Split: "tensor"}))
	if p.Err != nil || len(p.Plan.Unused) != 1 {
		t.Fatalf("%v, %+v", p.Err, p.Plan.Unused)
	}
	if got, want := p.Plan.Unused[0].Reason, "split: it has nobody to share weights with"; got != want {
		t.Errorf("%q, want %q", got, want)
	}
}

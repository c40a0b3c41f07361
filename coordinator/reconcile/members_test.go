// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"cmp"
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/report"
)

// Two GPUs of a node use sequence parallelism, or compute one forward each.
func TestCardsOfANode(t *testing.T) {
	t.Parallel()
	for _, x := range []struct {
		name                     string
		objective                placement.ObjectiveKind
		stages, members, devices int
	}{
		{"tokens", placement.ObjectiveLatency, 1, 2, 2},
		{"a forward each", placement.ObjectivePair, 2, 0, 2},
	} {
		c := newCluster()
		n := c.node("a", 60e9)
		n.gpu("cuda:0", 40e9)
		n.gpu("cuda:1", 40e9)
		for i := range n.Devices {
			n.Devices[i].Classes = []string{"native/1/bf16"}
		}
		spec := fluxSpec(Spec{})
		spec.Name, spec.Objective = "d", placement.Objective{Kind: x.objective}
		c.deploy(spec)
		c.step(t)
		p := c.plan("d")
		devices := map[string]bool{}
		for _, s := range p.assignments() {
			devices[s.Device] = true
			if s.Node != n.ID || s.Forecast.PeakBytes > 40e9 {
				t.Errorf("%s: %+v", x.name, s)
			}
		}
		if len(p.Stages) != x.stages || len(p.Stages[0].Members) != x.members || len(devices) != x.devices {
			t.Errorf("%s: %s\n%s", x.name, p.Infeasible, show([]Effect{{Deployment: "d", Plan: p}}))
		}
	}
}

// GPUs that are not batch-invariant use sequence parallelism only if the deployment accepts any numerics, and
// the plan gives the reason. If only a split by heads changes the output, they exchange K and V.
func TestUnlikeRows(t *testing.T) {
	t.Parallel()
	for _, x := range []struct {
		numerics string
		unlike   Unlike
		members  int
		lean     bool // the second lacks the text's weights
		note     string
	}{
		{"", Unlike{Reason: "linear a differs"}, 0, false, "a/cpu shares no tokens of this model with others: linear a differs (and 2 more devices); with numerics tokens it does, but the output then differs from that of one device"},
		{"one", Unlike{Reason: "it is full", Untried: true}, 0, false, "a/cpu shares no tokens of this model with others: it is full (and 2 more devices); it is tried again when a deployment there has ended"},
		{"any", Unlike{}, 2, true, ""},
		{"", Unlike{Exchange: "heads"}, 2, true, ""},
		{"", Unlike{Model: "another"}, 2, true, ""},
	} {
		numerics, members := x.numerics, x.members
		c := newCluster()
		n := c.node("a", 60e9)
		n.gpu("cuda:0", 40e9)
		n.gpu("cuda:1", 40e9)
		for i := range n.Devices {
			d := &n.Devices[i]
			d.Classes = []string{"torch/2/x/bf16"}
			u := x.unlike
			u.Model, u.Class = cmp.Or(u.Model, "id-flux-bf16"), d.Classes[0]
			d.Members, d.Unlike = d.Classes, []Unlike{u}
		}
		p := Propose(c.snapshot, fluxSpec(Spec{Numerics: numerics}))
		if p.Err != nil || len(p.Plan.Stages[0].Members) != members {
			t.Errorf("numerics %q: %v, %s", numerics, p.Err, p.Plan.Numerics)
			continue
		}
		all := p.Plan.Stages[0].Members
		if lean := len(all) > 1 && len(all[1].Without) > 0; lean != x.lean || x.note != "" && !slices.Contains(p.Plan.Notes, x.note) {
			t.Errorf("numerics %q, %+v: members %+v, notes %q", numerics, x.unlike, all, p.Plan.Notes)
		}
	}
}

// Nodes exchange K and V in 8 bits if the deployment asks for it. Otherwise the plan
// gives the reason.
func TestNarrowKV(t *testing.T) {
	t.Parallel()
	for _, x := range []struct {
		name, kv, split string
		class, note     string
	}{
		{"not asked for", "", "tokens", "native/1/bf16", ""},
		{"tokens", "int8", "tokens", "native/1/bf16+kv8", ""},
		{"layers", "int8", "layers", "native/1/bf16", "no nodes share tokens"},
	} {
		c := newCluster()
		for _, name := range []string{"a", "b"} {
			c.node(name, 60e9)
		}
		p := Propose(c.snapshot, fluxSpec(Spec{KV: x.kv, Split: x.split}))
		if p.Err != nil {
			t.Fatal(x.name, p.Err)
		}
		s, notes := p.Plan.Stages[0], strings.Join(p.Plan.Notes, "; ")
		if s.Class != x.class || (s.KV != "") != strings.HasSuffix(x.class, "+kv8") || p.Plan.KV != x.kv {
			t.Errorf("%s: class %s, K and V %q", x.name, s.Class, s.KV)
		}
		if !strings.Contains(notes, x.note) || x.note == "" && notes != "" {
			t.Errorf("%s: notes %q", x.name, notes)
		}
		if want := "stable for this plan (native/1/bf16+kv8)"; s.KV != "" && p.Plan.Numerics != want {
			t.Errorf("%s: %s", x.name, p.Plan.Numerics)
		}
		alone := Propose(c.snapshot, fluxSpec(Spec{KV: x.kv, Split: "layers"}))
		if !(&Better{Plan: p.Plan}).Keeps(&alone.Plan) || (&Better{Plan: alone.Plan}).Keeps(&p.Plan) != (s.KV == "") {
			t.Errorf("%s: pictures may go back to 8 bits, and to nothing else with other values", x.name)
		}
	}
}

// A plan's explanation suggests 8-bit K and V on a slow link.
func TestNarrowIsOffered(t *testing.T) {
	t.Parallel()
	c := newCluster()
	for _, name := range []string{"a", "b"} {
		n := c.node(name, 60e9)
		n.Link.BytesPerSecond = 5e6
	}
	p := Propose(c.snapshot, fluxSpec(Spec{Split: "tokens"}))
	if err := p.Explain(); err != nil {
		t.Fatal(err)
	}
	offered := slices.ContainsFunc(p.Report.Sensitivity, func(g report.Gain) bool { return strings.Contains(g.Change, "--kv int8") })
	if !offered {
		t.Errorf("not offered: %v", p.Report.Sensitivity)
	}
}

// If the requested sequence parallelism is impossible, the deployment runs without it, and its plan gives the
// reason and the fix.
func TestNobodySharesTokens(t *testing.T) {
	t.Parallel()
	for name, x := range map[string]struct {
		change func(c *cluster, a, b *Node)
		spec   Spec
		says   string
	}{
		"other bits": {func(_ *cluster, a, b *Node) {
			for _, n := range []*Node{a, b} {
				d := &n.Devices[0]
				d.Classes = []string{"torch/2/x/bf16"}
				d.Members, d.Unlike = d.Classes, []Unlike{{Model: "id-flux-bf16", Class: d.Classes[0]}}
			}
		}, Spec{}, "; with numerics tokens it does, but the output then differs from that of one device"},
		"one node": {func(c *cluster, _, _ *Node) { c.drop("b") }, Spec{}, "sharing tokens takes two nodes that can run the model"},
		"no room": {func(_ *cluster, a, b *Node) {
			a.Devices[0].Allocatable, b.Devices[0].Allocatable = 20e9, 20e9
		}, Spec{Fit: "strict"}, "and there is no room for that; let weights be streamed (fit fallback)"},
	} {
		c := newCluster()
		for _, node := range []string{"a", "b"} {
			c.node(node, 60e9)
		}
		x.change(c, c.find("a"), c.find("b"))
		x.spec.Split = "tokens"
		p := Propose(c.snapshot, fluxSpec(x.spec))
		if p.Err != nil {
			t.Errorf("%s: %v", name, p.Err)
			continue
		}
		if notes := strings.Join(p.Plan.Notes, "\n"); len(p.Plan.Stages[0].Members) > 0 || !strings.Contains(notes, x.says) {
			t.Errorf("%s: %d members, notes %q, want %q", name, len(p.Plan.Stages[0].Members), notes, x.says)
		}
	}
}

// A GPU with less free memory than it reported is left out, and the other members continue.
func TestMemberWithoutRoom(t *testing.T) {
	t.Parallel()
	c := newCluster()
	for _, node := range []string{"a", "b"} {
		c.node(node, 60e9)
	}
	spec := fluxSpec(Spec{Split: "tokens"})
	c.deploy(spec)
	c.step(t)
	p := c.plan("d")
	if len(p.Stages) != 1 || len(p.Stages[0].Members) != 2 {
		t.Fatalf("%d stages: %s", len(p.Stages), p.Infeasible)
	}
	full := p.Stages[0].Members[1]
	c.snapshot.Observed = append(c.snapshot.Observed, Observed{
		Node: full.Node, Incarnation: full.Incarnation, Deployment: "d", DeploymentID: p.DeploymentID, Epoch: p.Epoch,
		Failed: true, Device: full.Device, Message: "memory to share blocks with others: out of memory",
	})
	c.step(t)
	p = c.plan("d")
	if len(p.Stages) != 1 || len(p.Stages[0].Members) != 0 || p.Stages[0].Node == full.Node {
		t.Errorf("after %s had no room: %+v %s", full.Name, p.Stages, p.Infeasible)
	}
	if notes := strings.Join(p.Notes, "\n"); !strings.Contains(notes, "no devices share tokens") {
		t.Errorf("notes %q", notes)
	}
}

// The bytes that a member loads do not depend on another member's read rate.
func TestMembersReadTheFileOnce(t *testing.T) {
	t.Parallel()
	reads := func(slow float64) uint64 {
		c := newCluster()
		for i, name := range []string{"a", "b"} {
			n := c.node(name, 60e9)
			n.Load = []float64{7e9, slow}[i]
		}
		spec := fluxSpec(Spec{})
		spec.Name, spec.Split = "d", string(placement.SplitTokens)
		c.deploy(spec)
		c.step(t)
		p, most := c.plan("d"), uint64(0)
		if len(p.assignments()) != 2 {
			t.Fatalf("%d members: %s", len(p.assignments()), p.Infeasible)
		}
		for _, s := range p.assignments() {
			most = max(most, s.Forecast.LoadBytes)
		}
		return most
	}
	if alike, unlike := reads(7e9), reads(1e9); alike != unlike || alike == 0 {
		t.Errorf("%d bytes, and %d beside a slow disk", alike, unlike)
	}
}

func TestPlanFollowsAMembersNewAddress(t *testing.T) {
	t.Parallel()
	c := newCluster()
	for _, name := range []string{"a", "b"} {
		c.node(name, 60e9)
	}
	spec := fluxSpec(Spec{Split: "tokens"})
	spec.Name = "d"
	c.deploy(spec)
	c.step(t)
	c.find(c.plan("d").Stages[0].Members[1].Name).Address = "moved:7800"
	effects := c.step(t)
	if m := c.plan("d").Stages[0].Members; len(m) != 2 || m[1].Address != "moved:7800" {
		t.Errorf("members %+v after %s", m, show(effects))
	}
}

func TestLostMemberDoesNotHideANewAddress(t *testing.T) {
	t.Parallel()
	c := newCluster()
	for _, name := range []string{"a", "b", "c"} {
		c.node(name, 60e9)
	}
	spec := fluxSpec(Spec{Split: "tokens"})
	spec.Name = "d"
	c.deploy(spec)
	c.step(t)
	before := c.plan("d").Stages[0].Members
	c.drop(before[1].Name)
	c.find(before[2].Name).Address = "moved:7800"
	effects := c.step(t)
	if m := c.plan("d").Stages[0].Members; len(m) != 2 || m[1].Address != "moved:7800" {
		t.Errorf("members %+v after %s", m, show(effects))
	}
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/placement"
)

// gpuPCs has nodes with one GPU each, of which the first is the largest.
func gpuPCs(memory uint64, names ...string) *cluster {
	c := newCluster()
	for i, name := range names {
		n := c.node(name, 64e9)
		n.gpu("cuda:0", memory-uint64(i)*5e8)
		n.Devices[1].HostToDevice = 1e8
	}
	return c
}

// planKinds build a cluster with deployment "d", whose plan is of one kind and needs node b.
var planKinds = map[string]struct {
	build func() *cluster
	is    func(*Plan) bool
}{
	"layers on full GPUs": {
		func() *cluster { c := gpuPCs(14e9, "a", "b"); c.deploy(fluxSpec(Spec{})); return c },
		func(p *Plan) bool { return len(p.Stages) == 2 && len(p.Pipelines()) == 1 },
	},
	"tokens": {
		func() *cluster {
			c := newCluster()
			c.node("a", 32e9)
			c.node("b", 32e9)
			c.deploy(fluxSpec(Spec{}))
			return c
		},
		func(p *Plan) bool { return len(p.Stages[0].Members) == 2 && !p.Stages[0].isIsland() },
	},
	"tensor": {
		func() *cluster {
			c := archipelago(64e9, 25e9, "", "a", "b")
			c.deploy(fluxSpec(Spec{Split: "tensor"}))
			return c
		},
		func(p *Plan) bool { return p.Stages[0].isIsland() },
	},
	"pipelines": {
		func() *cluster {
			c := gpuPCs(28e9, "a", "b")
			c.deploy(fluxSpec(Spec{Objective: placement.Objective{Kind: placement.ObjectivePair}}))
			return c
		},
		func(p *Plan) bool { return len(p.Pipelines()) == 2 },
	},
	"pair by turns": {
		func() *cluster { c := gpuPCs(14e9, "a", "b"); c.pair(); return c },
		func(p *Plan) bool { return len(p.Stages) == 2 },
	},
	"donor": {
		func() *cluster {
			c := newCluster()
			a := c.node("a", 3e9)
			a.gpu("cuda:0", 12e9)
			a.Disk = 1e8
			c.node("b", 32e9).Donate = 20e9
			c.snapshot.Holders = c.snapshot.Holders[:len(c.snapshot.Models)]
			c.deploy(fluxSpec(Spec{}))
			return c
		},
		(*Plan).usesRemoteRAM,
	},
}

// stop removes a node and returns a function that starts it again, as a new incarnation.
func (c *cluster) stop(name string) (start func()) {
	n := *c.find(name)
	c.drop(name)
	return func() {
		n.Incarnation, n.Address, n.Stopping = n.Incarnation+"+", "new-"+n.Address, false
		c.touch(&n)
		c.snapshot.Nodes = append(c.snapshot.Nodes, n)
	}
}

// drain drains a node as the leader does, including plans that load beside the current one.
func (c *cluster) drain(t *testing.T) {
	c.step(t)
	for _, s := range c.snapshot.Specs {
		if b := Faster(c.snapshot, s.Name); b != nil && b.Leaves != "" {
			c.apply([]Effect{{Deployment: s.Name, Plan: &b.Plan}})
		}
	}
}

// goBack restores former plans as the leader does while all deployments are idle. It returns the number of moves.
func (c *cluster) goBack(t *testing.T) (moves int) {
	t.Helper()
	c.step(t)
	for range 2 {
		for _, exact := range []bool{true, false} {
			for _, s := range c.snapshot.Specs {
				if r := PlanReturn(c.snapshot, s.Name); r.Forget {
					c.plan(s.Name).Former = nil
				} else if r.Exact == exact && len(r.Effects) > 0 {
					c.apply(r.Effects)
					c.room(t)
					moves++
				}
			}
		}
	}
	if effects := c.step(t); len(effects) > 0 {
		t.Fatalf("the plan that was returned to is stale: %s", show(effects))
	}
	return moves
}

// outages take a node away and bring it back.
var outages = map[string]func(t *testing.T, c *cluster){
	"a is killed":        func(t *testing.T, c *cluster) { start := c.stop("a"); c.goBack(t); start() },
	"b is killed":        func(t *testing.T, c *cluster) { start := c.stop("b"); c.goBack(t); start() },
	"b restarts at once": func(_ *testing.T, c *cluster) { c.stop("b")() },
	"b is terminated": func(t *testing.T, c *cluster) {
		c.find("b").Stopping, c.find("b").Drained = true, true
		c.drain(t)
		c.find("b").Drained = false
		start := c.stop("b")
		c.goBack(t)
		start()
	},
	"b is drained and uncordoned": func(t *testing.T, c *cluster) {
		c.find("b").Cordoned, c.find("b").Drained = true, true
		c.drain(t)
		c.goBack(t)
		c.find("b").Cordoned, c.find("b").Drained = false, false
	},
	"b is unreachable": func(t *testing.T, c *cluster) {
		c.reportSuspect("b", nil)
		c.goBack(t)
		c.snapshot.Blames = nil
	},
	"a fails to load": func(t *testing.T, c *cluster) {
		p := c.plan("d")
		c.snapshot.Observed = []Observed{{Deployment: "d", DeploymentID: p.DeploymentID, Node: "n-a", Incarnation: "a1", Epoch: p.Epoch, Failed: true}}
		if c.goBack(t); c.plan("d").usesNode("n-a") {
			t.Error("a is used during its quarantine")
		}
		c.lift("a")
	},
	"all start one after another": func(t *testing.T, c *cluster) {
		a, b := c.stop("a"), c.stop("b")
		c.goBack(t)
		a()
		c.goBack(t)
		b()
	},
}

func TestReturnToFormerPlan(t *testing.T) {
	t.Parallel()
	for kind, k := range planKinds {
		placed := k.build()
		placed.step(t)
		if p := placed.plan("d"); !p.usesNode("n-b") || !k.is(p) {
			t.Fatalf("%s: the plan is of another kind: %s", kind, show([]Effect{{Plan: p}}))
		}
		for _, name := range slices.Sorted(maps.Keys(outages)) {
			t.Run(kind+"/"+name, func(t *testing.T) {
				c := &cluster{snapshot: placed.snapshot, revision: placed.revision}
				c.snapshot.Nodes, c.snapshot.Plans = slices.Clone(c.snapshot.Nodes), slices.Clone(c.snapshot.Plans)
				outages[name](t, c)
				c.goBack(t)
				for _, want := range placed.snapshot.Plans {
					got := c.plan(want.Deployment)
					if !sameLayout(got, &want) || got.Numerics != want.Numerics || got.Former != nil || len(got.Barred) > 0 {
						t.Errorf("it ends on %s with %v barred, after %s", show([]Effect{{Plan: got}}), got.Barred, show([]Effect{{Plan: &want}}))
					}
					if lost := newReconciler(c.snapshot).lostMember(got); lost != (cause{}) {
						t.Errorf("a member is still lost: %s", lost.text)
					}
				}
			})
		}
	}
}

// degraded has a deployment that was on a and b, and is on a alone. start brings b back.
func degraded(t *testing.T, spec Spec) (c *cluster, start func()) {
	c = gpuPCs(14e9, "a", "b")
	c.deploy(fluxSpec(spec))
	c.step(t)
	start = c.stop("b")
	c.step(t)
	return c, start
}

func TestReturnObstacles(t *testing.T) {
	t.Parallel()
	for want, change := range map[string]func(*cluster){
		"node b is missing":  func(c *cluster) { c.drop("b") },
		"node b is cordoned": func(c *cluster) { c.find("b").Cordoned = true },
		"node b is excluded": func(c *cluster) { c.snapshot.Flapping = map[string]bool{"n-b": true} },
		"node b lacks device cuda:0": func(c *cluster) {
			c.find("b").Devices = c.find("b").Devices[:1]
			c.find("b").Devices[0].Allocatable = 1e6
		},
		"node b cannot be used (no-file": func(c *cluster) { c.snapshot.Holders = c.snapshot.Holders[:len(c.snapshot.Models)] },
		"nodes a and b do not reach":     func(c *cluster) { c.snapshot.Blames = []Blame{{Node: "n-a", Incarnation: "a1", Peer: "n-b"}} },
	} {
		c, start := degraded(t, Spec{})
		start()
		change(c)
		if r := PlanReturn(c.snapshot, "d"); r.Exact || !strings.HasPrefix(strings.Replace(r.Obstacle, "b and a", "a and b", 1), want) {
			t.Errorf("got %q and %s, want %q", r.Obstacle, show(r.Effects), want)
		}
	}
}

func TestFormerPlanIsForgotten(t *testing.T) {
	t.Parallel()
	c, start := degraded(t, Spec{Rebalance: RebalanceNever})
	if start(); c.goBack(t) > 0 || c.plan("d").Former != nil {
		t.Error("it returns although it has --rebalance never")
	}
	c, start = degraded(t, Spec{})
	c.deploy(fluxSpec(Spec{}))
	c.step(t)
	if start(); c.goBack(t) > 0 || c.plan("d").Former != nil {
		t.Error("it returns to the plan of another spec")
	}
}

// A former plan that no longer applies is replaced by the best plan for the nodes that are back.
func TestOutdatedFormerPlan(t *testing.T) {
	t.Parallel()
	for name, change := range map[string]func(*cluster){
		"a client changed its LoRAs": func(c *cluster) { c.snapshot.Specs[0].Generation++ },
		"b has less memory":          func(c *cluster) { c.find("b").Devices[1].Allocatable = 11e9 },
		"b has another engine":       func(c *cluster) { c.find("b").Devices[1].Classes = []string{"torch/3/x/bf16"} },
	} {
		c, start := degraded(t, Spec{})
		former := c.plan("d").Former
		if start(); strings.HasPrefix(name, "b has") {
			change(c)
		} else { // while b is away
			start = c.stop("b")
			change(c)
			c.step(t)
			start()
		}
		if r := PlanReturn(c.snapshot, "d"); r.Exact || len(r.Effects) != 1 {
			t.Fatalf("%s: %+v after %s", name, r, show([]Effect{{Plan: former}}))
		}
		if c.goBack(t); !c.plan("d").usesNode("n-b") || c.plan("d").Former != nil {
			t.Errorf("%s: it ends on %s", name, show([]Effect{{Plan: c.plan("d")}}))
		}
	}
}

// With one of two lost nodes back, the deployment uses that node and still remembers its plan.
func TestPartialReturn(t *testing.T) {
	t.Parallel()
	c := gpuPCs(10e9, "a", "b", "c")
	c.deploy(fluxSpec(Spec{}))
	c.step(t)
	first := *c.plan("d")
	startB, startC := c.stop("b"), c.stop("c")
	c.goBack(t)
	if startB(); c.goBack(t) != 1 || !c.plan("d").usesNode("n-b") || c.plan("d").Former == nil {
		t.Errorf("with b back: %s", show([]Effect{{Plan: c.plan("d")}}))
	}
	if startC(); c.goBack(t) != 1 || !sameLayout(c.plan("d"), &first) {
		t.Errorf("with all back: %s", show([]Effect{{Plan: c.plan("d")}}))
	}
}

// A flapping node is avoided even if it restarts before the leader misses it, unless nothing else fits.
func TestFlappingNodeIsAvoided(t *testing.T) {
	t.Parallel()
	for fit, used := range map[string]bool{"": false, string(placement.FitStrict): true} {
		c := gpuPCs(14e9, "a", "b")
		c.deploy(fluxSpec(Spec{Fit: fit}))
		c.step(t)
		c.snapshot.Flapping = map[string]bool{"n-b": true}
		for range 3 {
			c.stop("b")()
			if c.goBack(t); c.plan("d").usesNode("n-b") != used || Faster(c.snapshot, "d") != nil {
				t.Fatalf("fit %q: %s", fit, show([]Effect{{Plan: c.plan("d")}}))
			}
		}
		if epoch := c.plan("d").Epoch; !used && epoch != 2 {
			t.Errorf("it moved until epoch %d", epoch)
		}
		c.snapshot.Flapping = nil
		if c.goBack(t); !c.plan("d").usesNode("n-b") {
			t.Errorf("fit %q: it does not return when b is stable", fit)
		}
	}
}

func TestRefusalNamesFailedDonor(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.node("a", 16e9)
	c.node("b", 32e9).Donate = 20e9
	c.deploy(fluxSpec(Spec{Allocation: "a/cpu,8gb;b/cpu,*#a/cpu"}))
	c.step(t)
	p := c.plan("d")
	c.snapshot.Observed = []Observed{{Deployment: "d", DeploymentID: p.DeploymentID, Node: "n-a", Incarnation: "a1", Epoch: p.Epoch, Failed: true, Message: "no answer", Donor: "n-b"}}
	if c.step(t); c.plan("d").Infeasible != "deployment d: node b failed as a donor of RAM: no answer" {
		t.Errorf("refused with %q", c.plan("d").Infeasible)
	}
	c.lift("b")
	if c.step(t); !c.plan("d").usesRemoteRAM() {
		t.Errorf("the donor is not tried again: %s", c.plan("d").Infeasible)
	}
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/placement"
)

// newReplicaCluster returns PCs that each hold FLUX once, with the claimed cache entry d on the first.
func newReplicaCluster(t *testing.T, others ...string) *cluster {
	c := newCluster()
	c.addPCs("a")
	c.play(t, "+d")
	c.addPCs(others...)
	return c
}

func (c *cluster) addPCs(names ...string) {
	for _, name := range names {
		c.cacheNode(name, 64e9, holdsOne)
	}
}

// replicaNodes returns the PCs of a deployment's on-demand replicas.
func (c *cluster) replicaNodes(name string) string {
	var nodes []string
	for _, r := range c.plan(name).Replicas {
		nodes = append(nodes, r[0].Name)
	}
	return strings.Join(nodes, " ")
}

// settle applies steps until there are no effects, and returns all of them.
func (c *cluster) settle(t *testing.T) (all []Effect) {
	t.Helper()
	for range 3 {
		effects := Step(c.snapshot)
		if c.apply(effects); len(effects) == 0 {
			return all
		}
		all = append(all, effects...)
	}
	t.Fatalf("the plans keep changing: %s", show(all))
	return nil
}

func (c *cluster) setDemand(name string, d Demand) {
	c.changeUse(name, func(u *CacheUse) { u.Demand = d })
}

func slowedBy(factor float64) func(*cluster) {
	return func(c *cluster) {
		for i := range c.find("b").Devices[0].Rates {
			r := &c.find("b").Devices[0].Rates[i]
			r.Linear, r.Attention, r.Elementwise = r.Linear/factor, r.Attention/factor, r.Elementwise/factor
		}
	}
}

func TestReplicasAreAdded(t *testing.T) {
	t.Parallel()
	batch, rows := Demand{Ready: 4, Expected: 400}, Demand{Ready: 4, Expected: 400, AnyClass: true}
	otherClass := func(c *cluster) { c.find("b").Devices[0].Classes = []string{"torch/2/y/bf16"} }
	secondGPU := func(class string) func(*cluster) {
		return func(c *cluster) {
			gpu := c.find("a").Devices[0]
			gpu.Name, gpu.Classes = "cuda:1", []string{class}
			c.find("a").Devices = append(c.find("a").Devices, gpu)
		}
	}
	queue := Demand{Ready: 6, Expected: 600, AnyClass: true}
	withSecondGPU := func(change func(*Spec, *Device)) func(*cluster) {
		return func(c *cluster) {
			secondGPU("torch/2/x/bf16")(c)
			change(&c.snapshot.Specs[0], &c.find("a").Devices[1])
		}
	}
	slowDisk := func(c *cluster) { c.find("b").Load = 2e7 }
	more := func(names ...string) func(*cluster) { return func(c *cluster) { c.addPCs(names...) } }
	spec := func(change func(*Spec)) func(*cluster) { return func(c *cluster) { change(&c.snapshot.Specs[0]) } }
	for _, tc := range []struct {
		name   string
		demand Demand
		change func(*cluster)
		want   string
	}{
		{"a batch", batch, nil, "b"},
		{"no demand", Demand{}, nil, ""},
		{"one forward at a time", Demand{Ready: 1, Expected: 400}, nil, ""},
		{"too few forwards to repay the load", Demand{Ready: 4, Expected: 40}, slowDisk, ""},
		{"enough forwards to repay it", Demand{Ready: 4, Expected: 4000}, slowDisk, "b"},
		{"few forwards that are slower than planned", Demand{Ready: 4, Expected: 40}, func(c *cluster) {
			slowDisk(c)
			d := &c.find("a").Devices[0]
			d.Calibration = "later"
			for i := range d.Rates {
				d.Rates[i].Linear /= 200
			}
		}, "b"},
		{"three PCs for six forwards", Demand{Ready: 6, Expected: 600}, more("c"), "b c"},
		{"three PCs take two rounds for four forwards, as two do", batch, more("c"), "b"},
		{"four PCs take one round", batch, more("c", "d", "e"), "b c d"},
		{"a second GPU in the first PC", Demand{Ready: 6, Expected: 600}, secondGPU("torch/2/x/bf16"), "a b"},
		{"a second GPU of another class", queue, secondGPU("torch/2/y/bf16"), "a b"},
		{"that GPU for parts of an image", Demand{Ready: 6, Expected: 600}, secondGPU("torch/2/y/bf16"), "b"},
		{"an excluded second GPU", queue, withSecondGPU(func(s *Spec, _ *Device) { s.Excludes = []string{"a/cuda:1"} }), "b"},
		{"an integrated second GPU", queue, withSecondGPU(func(_ *Spec, d *Device) { d.IsIntegrated = true }), "b"},
		{"a game on the second GPU", queue, withSecondGPU(func(_ *Spec, d *Device) { d.OtherUse = "gpu_busy" }), "b"},
		{"the client's own work on the second GPU", queue, withSecondGPU(func(s *Spec, d *Device) {
			d.OtherUse = "gpu_busy"
			s.ComfyUI = &ClientMachine{Nodes: []string{"a"}, Devices: []string{"a/cuda:1"}}
		}), "a b"},
		{"half the speed", batch, slowedBy(2), "b"},
		{"too slow for one of four forwards", batch, slowedBy(5), ""},
		{"the same PC for a long queue", Demand{Ready: 12, Expected: 4000}, slowedBy(5), "b"},
		{"a small GPU streams from RAM", batch, func(c *cluster) { c.find("b").Devices[0].Allocatable = 16e9 }, "b"},
		{"no memory", batch, func(c *cluster) { c.cacheNode("b", 4e9, 2e9) }, ""},
		{"another class for parts of an image", batch, otherClass, ""},
		{"another class for rows", rows, otherClass, "b"},
		{"another class with numerics one", rows, func(c *cluster) { otherClass(c); c.snapshot.Specs[0].Numerics = string(placement.NumericsOne) }, ""},
		{"an excluded PC", batch, spec(func(s *Spec) { s.Excludes = []string{"b"} }), ""},
		{"placed by hand", batch, spec(func(s *Spec) { s.VirtualVRAM = 1 }), ""},
		{"pinned", batch, spec(func(s *Spec) { s.Pins = []Pin{{Node: "a", Blocks: 57}} }), ""},
		{"an operator's deployment", batch, spec(func(s *Spec) { s.Cache = nil }), ""},
		{"a cordoned PC", batch, func(c *cluster) { c.find("b").Cordoned = true }, ""},
	} {
		c := newReplicaCluster(t, "b")
		before := *c.plan("d")
		if c.setDemand("d", tc.demand); tc.change != nil {
			tc.change(c)
		}
		effects := c.settle(t)
		if got := c.replicaNodes("d"); got != tc.want {
			t.Errorf("%s: replicas on %q, want %q", tc.name, got, tc.want)
		}
		if p := c.plan("d"); p.Epoch != before.Epoch || !sameLayout(p, &before) || slices.ContainsFunc(effects, func(e Effect) bool { return !e.Amends }) {
			t.Errorf("%s: the first replica was disturbed: %s", tc.name, show(effects))
		}
	}
}

func TestReturnedPCGetsAReplica(t *testing.T) {
	t.Parallel()
	for name, leave := range map[string]func(*cluster){
		"cordoned": func(c *cluster) { c.find("b").Cordoned = true },
		"switched off": func(c *cluster) {
			c.snapshot.Absent = []Barred{{Node: c.find("b").ID, Name: "b"}}
			c.snapshot.Nodes = c.snapshot.Nodes[:1]
		},
	} {
		c := newCluster()
		c.addPCs("a", "b")
		nodes := slices.Clone(c.snapshot.Nodes)
		leave(c)
		c.play(t, "+d")
		if len(c.plan("d").Barred) != 1 {
			t.Fatalf("%s: the plan does not record the missing PC: %v", name, c.plan("d").Barred)
		}
		c.snapshot.Nodes, c.snapshot.Absent = nodes, nil
		c.setDemand("d", Demand{Ready: 4, Expected: 400})
		if c.settle(t); c.replicaNodes("d") != "b" {
			t.Errorf("%s while the model was loaded: replicas on %q, want b", name, c.replicaNodes("d"))
		}
	}
}

func TestReplicasEvictNothing(t *testing.T) {
	t.Parallel()
	c := newReplicaCluster(t)
	c.cacheNode("b", 8e9, holdsOne)
	c.play(t, "other")
	c.setDemand("d", Demand{Ready: 4, Expected: 400})
	if effects := c.settle(t); len(effects) > 0 || c.locations() != "d=gpu other=gpu" {
		t.Errorf("%s after %s", c.locations(), show(effects))
	}
}

func TestIdleReplicasGiveWayToDemand(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.cacheNode("a", 64e9, holdsTwo)
	c.play(t, "other +d")
	c.addPCs("b")
	c.find("b").Load = 1e8
	batch := Demand{Ready: 4, Expected: 400}
	c.setDemand("d", batch)
	c.settle(t)
	c.claim("other")
	c.setDemand("other", Demand{Ready: 2, Expected: 2})
	c.release("d")
	c.setDemand("d", Demand{})
	if effects := c.settle(t); len(effects) > 0 || c.replicaNodes("d") != "b" {
		t.Errorf("a demand that repays no load displaced a replica: %s", show(effects))
	}
	c.setDemand("other", batch)
	if c.settle(t); c.replicaNodes("d") != "" || c.replicaNodes("other") != "b" {
		t.Errorf("replicas of the idle entry on %q, and of the busy one on %q", c.replicaNodes("d"), c.replicaNodes("other"))
	}
}

func TestReplicasAreRemoved(t *testing.T) {
	t.Parallel()
	fail := func(c *cluster, node string) {
		p := c.plan("d")
		c.snapshot.Observed = []Observed{{Deployment: "d", DeploymentID: p.DeploymentID, Node: "n-" + node, Incarnation: node + "1", Epoch: p.Epoch, Failed: true}}
	}
	for _, tc := range []struct {
		name   string
		change func(*cluster)
		want   string
	}{
		{"the run ends", func(c *cluster) { c.release("d") }, "b c"},
		{"the last one is lost", func(c *cluster) { c.drop("c") }, "b"},
		{"the last one fails", func(c *cluster) { fail(c, "c") }, "b"},
		{"an earlier one is lost during a run", func(c *cluster) { c.drop("b") }, "b c"},
		{"an earlier one is lost between runs", func(c *cluster) { c.drop("b"); c.release("d") }, "c"},
		{"a PC is drained", func(c *cluster) { c.find("b").Drained = true }, "c"},
		{"another model needs the memory", func(c *cluster) { c.claim("other") }, "c"},
	} {
		c := newReplicaCluster(t, "b", "c")
		c.setDemand("d", Demand{Ready: 6, Expected: 600})
		c.settle(t)
		c.setDemand("d", Demand{})
		tc.change(c)
		effects := c.settle(t)
		if got := c.replicaNodes("d"); got != tc.want || c.plan("d").Epoch != 1 {
			t.Errorf("%s: replicas on %q in epoch %d, want %q", tc.name, got, c.plan("d").Epoch, tc.want)
		}
		if len(effects) > 1 && (!effects[0].Amends || effects[0].Turn == effects[1].Turn || !c.plan("other").hasStages()) {
			t.Errorf("%s: the replica is not removed first: %s", tc.name, show(effects))
		}
	}
}

func TestRefusingReplicaGivesWayToAnotherPC(t *testing.T) {
	t.Parallel()
	c := newReplicaCluster(t, "b", "c")
	c.setDemand("d", Demand{Ready: 2, Expected: 400})
	if c.settle(t); c.replicaNodes("d") != "b" {
		t.Fatalf("replicas on %q", c.replicaNodes("d"))
	}
	c.snapshot.Blames = []Blame{{Node: "n-b", Incarnation: "b1", Peer: c.plan("d").DeploymentID, Why: "it lacks an operation"}}
	if c.settle(t); c.replicaNodes("d") != "c" || c.plan("d").Epoch != 1 {
		t.Errorf("after the refusal: replicas on %q in epoch %d", c.replicaNodes("d"), c.plan("d").Epoch)
	}
}

func TestReplicasOutliveTheirPlan(t *testing.T) {
	t.Parallel()
	c := newReplicaCluster(t, "b")
	c.setDemand("d", Demand{Ready: 4, Expected: 400})
	c.settle(t)
	c.setDemand("d", Demand{})

	c.release("d")
	c.snapshot.Specs[0].Generation++
	c.snapshot.Specs[0].Workload.Dims = words(768)
	if effects := c.settle(t); len(effects) > 0 {
		t.Errorf("between the change and its claim: %s", show(effects))
	}
	c.changeUse("d", func(u *CacheUse) { u.ClaimedAt = 1 })
	if c.settle(t); c.plan("d").Epoch != 2 || c.replicaNodes("d") != "b" {
		t.Errorf("after a change of size: epoch %d, replicas on %q", c.plan("d").Epoch, c.replicaNodes("d"))
	}
	if taken := Taken("n-b", c.plan("d"))["cuda:0"]; taken < 20e9 {
		t.Errorf("the replica is shown with %d bytes", taken)
	}
	other := *c.plan("d").Replicas[0].asPlan(c.plan("d"))
	if effects := Displaced(c.snapshot, &other, true); len(effects) != 1 || len(effects[0].Plan.Replicas) > 0 {
		t.Errorf("a plan that loads beside it on b displaces %s", show(effects))
	}
	c.drop("a")
	c.settle(t)
	if p := c.plan("d"); p.Stages[0].Name != "b" || p.Stages[0].Forecast.LoadBytes > 0 || len(p.Replicas) > 0 {
		t.Errorf("after the loss of the first replica: %+v, replicas on %q", p.Stages, c.replicaNodes("d"))
	}
}

func TestReplicasOfAPair(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.cacheNode("a", 128e9, 25e9)
	c.play(t, "+pair")
	c.cacheNode("b", 128e9, 25e9)
	c.setDemand("pair", Demand{Ready: 4, Expected: 400})
	c.settle(t)
	for _, name := range []string{"pair", "pair.low"} {
		if p := c.plan(name); c.replicaNodes(name) != "b" || offloadedBytes(p.Replicas[0].asPlan(p)) > 0 {
			t.Errorf("%s does not take turns on b: %s; by turns on a: %v", name, c.locations(), p.ByTurns)
		}
	}
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/test/support/sweep"
)

// gpuNode adds a node that computes on one GPU, and whose CPU only holds blocks.
func (c *cluster) gpuNode(name string, gpu, ram uint64) *Node {
	n := c.node(name, ram)
	n.gpu("cuda:0", gpu)
	n.device(cpu).Rates = nil
	n.device("cuda:0").HostToDevice = 1e8 // streaming is slow, so plans use every GPU
	return n
}

// failLoad makes a node report that it cannot load the current plan of deployment d.
func (c *cluster) failLoad(name string) {
	p, n := c.plan("d"), c.find(name)
	c.snapshot.Observed = append(c.snapshot.Observed, Observed{
		Deployment: "d", DeploymentID: p.DeploymentID, Node: n.ID, Incarnation: n.Incarnation, Epoch: p.Epoch, Failed: true, Message: "no memory",
	})
}

// drainingCluster has deployment d on the full GPUs of a and b, and has begun to drain b.
func drainingCluster(t *testing.T) *cluster {
	t.Helper()
	c := newCluster()
	c.gpuNode("a", 12e9, 64e9)
	c.gpuNode("b", 16e9, 64e9)
	c.deploy(fluxSpec(Spec{Split: "layers"}))
	c.step(t)
	c.wantNodes(t, "n-a", "n-b")
	c.find("b").Cordoned, c.find("b").Drained = true, true
	c.snapshot.Draining = map[string][]string{c.plan("d").DeploymentID: {"n-b"}}
	c.step(t)
	c.wantNodes(t, "n-a")
	return c
}

func (c *cluster) wantNodes(t *testing.T, want ...string) {
	t.Helper()
	p := c.plan("d")
	if got := slices.Sorted(slices.Values(p.nodes())); !slices.Equal(got, want) {
		t.Fatalf("the plan uses %v, want %v. %s", got, want, p.Infeasible)
	}
}

func TestFailedDrainReturnsToTheDrainedNode(t *testing.T) {
	t.Parallel()
	t.Run("the new plan does not load", func(t *testing.T) {
		c := drainingCluster(t)
		c.failLoad("a")
		c.step(t) // fails if the drain is tried again at once
		c.wantNodes(t, "n-a", "n-b")
		if left := Left(c.snapshot, "n-b"); len(left) != 1 || left[0].Err == nil || !strings.Contains(left[0].Err.Error(), "no memory") {
			t.Errorf("node b has %v, want d with the failure as its reason", left)
		}
		c.failLoad("a")
		c.step(t)
		c.wantNodes(t, "n-b")
	})
	t.Run("the new node is lost while it loads", func(t *testing.T) {
		c := drainingCluster(t)
		c.drop("a")
		c.step(t)
		c.wantNodes(t, "n-b")
	})
	t.Run("the drain had finished", func(t *testing.T) {
		c := drainingCluster(t)
		c.snapshot.Draining = nil
		c.drop("a")
		c.step(t)
		c.wantNodes(t)
	})
}

// The CPU has free memory beside the running plan, but the full GPU is much faster.
func TestDrainPrefersTheGPUToLoadingBeside(t *testing.T) {
	t.Parallel()
	c := newCluster()
	for name, memory := range map[string]uint64{"a": 14e9, "b": 12e9} {
		n := c.gpuNode(name, memory, 64e9)
		n.device(cpu).Rates = []Rates{{DType: "bf16", Elements: 1, Linear: 1e10, Attention: 1e10, Expand: 5e9, Elementwise: 1e10}}
	}
	c.deploy(fluxSpec(Spec{Split: "layers"}))
	c.step(t)
	c.wantNodes(t, "n-a", "n-b")
	c.find("b").Cordoned, c.find("b").Drained = true, true
	c.step(t)
	c.wantNodes(t, "n-a")
	if s := c.plan("d").Stages; len(s) != 1 || s[0].Device != "cuda:0" {
		t.Errorf("the plan is %+v, want one stage on the GPU", s)
	}
}

// A plan that frees memory is written before the plans that may use it.
func TestPlansThatFreeMemoryComeFirst(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.node("a", 64e9)
	c.node("b", 64e9)
	pinned := func(name, node string, size int64) Spec {
		return Spec{Name: name, Model: "id-tiny", Workload: Workload{Dims: words(size)}, Pins: []Pin{{Node: node, Blocks: 8}}}
	}
	c.deploy(pinned("grows", "a", 64))
	c.deploy(pinned("leaves", "a", 64))
	c.step(t)
	c.deploy(pinned("begins", "a", 64))
	c.deploy(pinned("grows", "a", 128))
	c.deploy(pinned("leaves", "b", 64))
	effects := c.step(t)
	var order []string
	for i, e := range effects {
		if order = append(order, e.Deployment); i > 0 && e.Turn == effects[i-1].Turn {
			t.Errorf("%s may be written before %s", e.Deployment, effects[i-1].Deployment)
		}
	}
	if want := []string{"leaves", "grows", "begins"}; !slices.Equal(order, want) {
		t.Errorf("the plans are written in the order %v, want %v", order, want)
	}
}

// If a plan predicts that it continues without a node, the loss of that node gives a new plan.
func TestPromisedPlanExistsAfterALoss(t *testing.T) {
	t.Parallel()
	promises, seeds := 0, sweep.Seeds(t, 10, 30)
	for seed := range uint64(seeds) {
		r := rand.New(rand.NewPCG(seed, 0))
		c := newCluster()
		for i := range 2 + r.IntN(2) {
			n := c.gpuNode(fmt.Sprint("pc", i), 2e9+r.Uint64N(14e9), 2e9+r.Uint64N(26e9))
			n.Donate, n.Disk = r.Uint64N(2)*8e9, float64(r.IntN(2))*2e9
		}
		c.deploy(fluxSpec(Spec{}))
		c.step(t)
		for _, loss := range c.plan("d").IfLost {
			if !strings.HasPrefix(loss.Consequence, "continues") {
				continue
			}
			promises++
			after := &cluster{snapshot: c.snapshot}
			after.snapshot.Nodes, after.snapshot.Plans = slices.Clone(c.snapshot.Nodes), slices.Clone(c.snapshot.Plans)
			after.drop(loss.Node)
			after.apply(Step(after.snapshot))
			if why := after.plan("d").Infeasible; why != "" {
				t.Errorf("seed %d: without %s the plan %s, but: %s", seed, loss.Node, loss.Consequence, why)
			}
		}
	}
	if promises < seeds/2 {
		t.Errorf("only %d plans promise to continue, want at least %d", promises, seeds/2)
	}
}

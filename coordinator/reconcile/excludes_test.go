// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/placement"
)

// claimOn claims an entry of FLUX that is limited to one GPU of den.
func (c *cluster) claimOn(name, gpu string) {
	c.claim(name)
	spec := &c.snapshot.Specs[slices.IndexFunc(c.snapshot.Specs, func(s Spec) bool { return s.Name == name })]
	spec.Cache.IsRecent = true
	spec.Excludes = nil
	for _, d := range c.find("den").computingDevices() {
		if d.Name != gpu {
			spec.Excludes = append(spec.Excludes, "den/"+d.Name)
		}
	}
}

// expectLocations settles the cluster, and checks where each deployment is and that den's RAM suffices.
func (c *cluster) expectLocations(t *testing.T, when, want string) {
	t.Helper()
	c.settle(t)
	if got := c.locations(); got != want {
		t.Fatalf("%s: %s, want %s", when, got, want)
	}
	var plans []*Plan
	for i := range c.snapshot.Plans {
		plans = append(plans, &c.snapshot.Plans[i])
	}
	if den := c.find("den"); den.TakenOfRAM(plans...) > den.HostMemory {
		t.Fatalf("%s: plans take %d bytes of RAM", when, den.TakenOfRAM(plans...))
	}
}

func TestExcludedGPUIsNeverUsed(t *testing.T) {
	t.Parallel()
	for name, spec := range map[string]Spec{
		"automatic":    {Excludes: []string{"den/cuda:0"}},
		"by id":        {Excludes: []string{"n-den/cuda:0"}},
		"a queue":      {Excludes: []string{"den/cuda:0"}, Objective: placement.Objective{Kind: "throughput"}},
		"virtual VRAM": {Excludes: []string{"den/cuda:0"}, VirtualVRAM: 16e9},
	} {
		c := newCluster()
		c.cacheNode("den", 64e9, holdsTwo, 12e9)
		p := Propose(c.snapshot, fluxSpec(spec))
		if p.Err != nil {
			t.Fatalf("%s: %v", name, p.Err)
		}
		isInRAM := func(tier Tier) bool { return tier.Kind == placement.TierRAM }
		if p.Plan.usesDevice("n-den", "cuda:0") || !slices.ContainsFunc(p.Plan.Stages[0].Tiers, isInRAM) {
			t.Errorf("%s: the plan must offload from cuda:1 to RAM: %+v", name, p.Plan.Stages)
		}
		if strings.Contains(p.Explanation, "matches no node") {
			t.Errorf("%s: %s", name, p.Explanation)
		}
	}
}

func TestCPUDoesNotReplaceALimitedGPU(t *testing.T) {
	t.Parallel()
	c := newCluster()
	den := c.node("den", 64e9)
	den.gpu("cuda:0", holdsOne)
	den.Lost = []Lost{{Name: "cuda:1", Reason: "its driver failed"}}
	spec := fluxSpec(Spec{Excludes: []string{"den/cuda:0"}})
	if p := Propose(c.snapshot, spec); !Infeasible(p.Err) || p.Plan.Paused {
		t.Errorf("with a lost GPU: %v, %+v", p.Err, p.Plan.Stages)
	}
	den.PausedGPUs = []string{"cuda:1"}
	if p := Propose(c.snapshot, spec); !p.Plan.Paused || !strings.Contains(p.Plan.Infeasible, "den/cuda:1") {
		t.Errorf("with a paused GPU: %v", p.Err)
	}
}

func TestTwoGPUsRunAWorkflowEach(t *testing.T) {
	t.Parallel()
	h := newHousehold(t, "den")
	den := h.find("den")
	den.HostMemory = 64e9
	den.Devices = append(den.Devices, den.Devices[0])
	den.Devices[1].Name = "cuda:1"
	parts := h.addTemplate("klein")
	for _, gpus := range [][2]string{{"cuda:0", "cuda:1"}, {"cuda:1", "cuda:0"}} {
		for _, part := range []string{parts.encoder, parts.model, parts.vae} {
			spec := h.specs[part][0]
			spec.Name = part + "-" + gpus[0]
			spec.Excludes = []string{"den/" + gpus[1]}
			spec.Cache = &CacheUse{}
			if part == parts.model && gpus[0] == "cuda:1" { // It is the same file in the other form.
				spec.Recorded = h.addRecorded("other", PartDiffusion, 12, 4e9, 6e12).Recorded
				spec.Recorded.Files = []RecordedFile{{ID: spec.Model}}
				spec.Workload = Workload{}
			}
			h.deploy(spec)
		}
	}
	for _, part := range []string{parts.encoder, parts.model, parts.vae, parts.encoder, parts.model} {
		for _, gpu := range []string{"cuda:0", "cuda:1"} {
			h.cluster.claim(part + "-" + gpu)
			h.settle(t)
		}
		for _, gpu := range []string{"cuda:0", "cuda:1"} {
			if p := h.plan(part + "-" + gpu); len(p.Stages) != 1 || p.Stages[0].Device != gpu {
				t.Fatalf("%s does not run on %s: %s", part, gpu, h.locations())
			}
			h.cluster.release(part + "-" + gpu)
		}
	}
}

func TestRAMHoldsTheModelTwice(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.cacheNode("den", 40e9, 12e9, 12e9)
	c.claimOn("first", "cuda:0")
	c.claimOn("second", "cuda:1")
	c.expectLocations(t, "with enough RAM", "first=streamed second=streamed")
}

func TestRAMHoldsTheModelOnce(t *testing.T) {
	t.Parallel()
	for name, disk := range map[string]float64{"no disk": 0, "a slow disk": 2e8} {
		c := newCluster()
		c.cacheNode("den", 20e9, 12e9, 12e9).Disk = disk
		c.claimOn("first", "cuda:0")
		c.settle(t)
		asked := fluxSpec(Spec{Excludes: []string{"den/cuda:0"}})
		if p := Propose(c.snapshot, asked); !Infeasible(p.Err) || p.Plan.LacksRAM != "den/cuda:1" {
			t.Errorf("%s: a dry run has the error %v", name, p.Err)
		}
		c.claimOn("second", "cuda:1")
		c.expectLocations(t, name, "first=streamed second=refused")
		if p := c.plan("second"); p.LacksRAM != "den/cuda:1" || !strings.Contains(p.Infeasible, "den/cuda:1 needs") {
			t.Errorf("%s: the refusal is %q for %q", name, p.Infeasible, p.LacksRAM)
		}
		c.release("first")
		c.expectLocations(t, "between two prompts", "first=streamed second=refused")
		c.changeUse("first", func(u *CacheUse) { u.IsRecent = false })
		c.expectLocations(t, "after the queue", "first=unloaded second=streamed")
	}
}

func TestOptionalRAMCopyLeavesRAMToTheOtherGPU(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.cacheNode("den", 32e9, holdsOne, 12e9)
	for _, name := range []string{"first", "other", "first"} {
		c.claimOn(name, "cuda:0")
		c.settle(t)
		c.changeUse(name, func(u *CacheUse) { u.ClaimedAt = 0 })
	}
	c.claimOn("first", "cuda:0")
	c.changeUse("other", func(u *CacheUse) { u.IsRecent = false })
	c.claimOn("second", "cuda:1")
	if c.settle(t); !c.plan("first").hasStages() || !c.plan("second").hasStages() {
		t.Errorf("%s: %s", c.locations(), c.plan("second").Infeasible)
	}
}

func TestIdleEntriesReturnRAMToOtherPrograms(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.cacheNode("den", 40e9, 12e9, 12e9)
	c.claimOn("first", "cuda:0")
	c.claimOn("second", "cuda:1")
	c.settle(t)
	c.release("first")
	c.release("second")
	c.find("den").HostMemory = 20e9
	c.expectLocations(t, "with half the RAM", "first=unloaded second=streamed")
}

func TestIdleEntryLeavesItsGPUToAGame(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.cacheNode("den", 64e9, holdsOne, holdsOne)
	c.claimOn("first", "cuda:0")
	c.claimOn("second", "cuda:1")
	c.find("den").Devices[1].OtherUse = "gpu_busy"
	c.settle(t)
	c.release("second")
	c.expectLocations(t, "between two prompts", "first=gpu second=gpu")
	c.changeUse("second", func(u *CacheUse) { u.IsRecent = false })
	c.expectLocations(t, "after the queue", "first=gpu second=unloaded")
}

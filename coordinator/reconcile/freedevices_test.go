// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"testing"

	"github.com/distorch/distorch/internal/base/devicename"
)

// unloadFrom ends the run on the entry d, and has it leave a PC. It fails if that PC keeps any of its weights.
func (c *cluster) unloadFrom(t *testing.T, pc string) {
	t.Helper()
	devices := devicename.List{pc + "/cuda:0"}
	c.release("d")
	c.changeUse("d", func(u *CacheUse) { u.UnloadFrom = devices })
	c.settle(t)
	if c.room(t); c.plan("d").HoldsMemoryOf(devices, true) {
		t.Fatalf("%s still holds weights: %s", pc, c.locations())
	}
}

// newSplitCluster has the entry d in two stages, on the PCs a and b.
func newSplitCluster(t *testing.T, ram, gpu uint64) *cluster {
	t.Helper()
	c := newCluster()
	for _, name := range []string{"a", "b"} {
		c.cacheNode(name, ram, gpu)
	}
	c.claim("d")
	if ram > gpu {
		c.snapshot.Specs[0].Fit = "strict"
	}
	c.settle(t)
	c.wantNodes(t, "n-a", "n-b")
	return c
}

func TestUnloadingOnePCKeepsTheOtherStage(t *testing.T) {
	t.Parallel()
	c := newSplitCluster(t, 64e9, 16e9)
	epoch := c.plan("d").Epoch
	c.unloadFrom(t, "a")
	kept := c.plan("d").evictedToRAM()
	if kept == nil {
		t.Fatalf("the entry is %s", c.locations())
	}
	for _, s := range kept.Stages {
		if want := map[string]uint64{"b": s.wholeCopy()}[s.Name]; s.Retained != want || s.ramCopyBytes() > 0 {
			t.Errorf("%s has %d bytes on its GPU and %d in RAM, want %d and 0", s.Name, s.Retained, s.ramCopyBytes(), want)
		}
	}
	if c.play(t, "+d"); c.plan("d").Resumes != epoch {
		t.Errorf("the next run resumes epoch %d, want %d", c.plan("d").Resumes, epoch)
	}
	c.unloadFrom(t, "a")
	if c.unloadFrom(t, "b"); c.locations() != "d=unloaded" {
		t.Errorf("without both PCs: %s", c.locations())
	}
}

func TestStageThatCannotBeEmptiedIsUnloaded(t *testing.T) {
	t.Parallel()
	c := newSplitCluster(t, 7e9, 8e9) // with offloaded blocks
	if c.unloadFrom(t, "a"); c.locations() != "d=unloaded" {
		t.Error(c.locations())
	}
}

func TestStagesOfOnePCAreUnloadedTogether(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.cacheNode("a", 64e9, 16e9, 16e9)
	c.claim("d")
	c.snapshot.Specs[0].Fit = "strict"
	if c.settle(t); len(c.plan("d").Stages) != 2 {
		t.Fatalf("the stages are %+v", c.plan("d").Stages)
	}
	if c.unloadFrom(t, "a"); c.locations() != "d=unloaded" {
		t.Error(c.locations())
	}
}

func TestUnloadingOnePCKeepsTheOtherReplica(t *testing.T) {
	t.Parallel()
	for pc, want := range map[string]string{"a": "d=ram, replicas: b", "b": "d=gpu, replicas: "} {
		c := newReplicaCluster(t, "b")
		c.setDemand("d", Demand{Ready: 4, Expected: 1000})
		if c.settle(t); c.replicaNodes("d") != "b" {
			t.Fatal("b has no replica")
		}
		c.setDemand("d", Demand{})
		c.unloadFrom(t, pc)
		if got := c.locations() + ", replicas: " + c.replicaNodes("d"); got != want {
			t.Errorf("without %s: %s, want %s", pc, got, want)
		}
	}
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"strings"
	"testing"
)

// claimAs claims an entry of FLUX that a client has created with some excludes.
func (c *cluster) claimAs(owner, name string, excludes ...string) {
	c.claim(name)
	for i := range c.snapshot.Specs {
		if s := &c.snapshot.Specs[i]; strings.TrimSuffix(s.Name, ".low") == name {
			s.Cache.Owner = owner
			s.Excludes = excludes
		}
	}
}

// runAs makes a whole run on such an entry.
func (c *cluster) runAs(t *testing.T, owner, name string, excludes ...string) {
	t.Helper()
	c.claimAs(owner, name, excludes...)
	c.settle(t)
	c.release(name)
	c.settle(t)
}

func TestDuplicateIsReplacedOnItsGPU(t *testing.T) {
	t.Parallel()
	for name, gpu := range map[string]uint64{"the GPU holds both": holdsTwo, "RAM holds the other": holdsOne} {
		c := newCluster()
		c.cacheNode("den", holdsThree, gpu)
		c.runAs(t, "comfy", "job", "attic")
		c.runAs(t, "comfy", "shared")
		c.expectLocations(t, name, "job=unloaded shared=gpu")
		if c.plan("shared").Stages[0].RAMCopy {
			t.Errorf("%s: the weights are also copied to RAM, although nothing will evict them", name)
		}
		c.runAs(t, "comfy", "job", "attic")
		c.expectLocations(t, name, "job=gpu shared=unloaded")
	}
}

func TestDuplicateLeavesBeforeAnOlderModel(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.cacheNode("den", holdsThree, holdsTwo)
	c.runAs(t, "other", "older")
	c.runAs(t, "comfy", "job", "attic")
	c.runAs(t, "comfy", "shared")
	c.expectLocations(t, "with memory for two", "job=unloaded older=gpu shared=gpu")
}

func TestDuplicatePairIsReplaced(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.cacheNode("den", 2*holdsThree, holdsTwo)
	c.runAs(t, "comfy", "pair-job", "attic")
	c.runAs(t, "comfy", "pair")
	c.expectLocations(t, "after both", "pair-job.low=unloaded pair-job=unloaded pair.low=gpu pair=gpu")
}

func TestOtherDeploymentsOfTheFileStay(t *testing.T) {
	t.Parallel()
	for name, prepare := range map[string]func(*cluster){
		"another client's": func(c *cluster) { c.runAs(t, "other", "first", "attic") },
		"other settings":   func(c *cluster) { c.runAs(t, "comfy", "first") },
		"one with a run":   func(c *cluster) { c.claimAs("comfy", "first", "attic") },
		"one on another GPU": func(c *cluster) {
			c.cacheNode("den", holdsThree, holdsTwo, holdsTwo)
			c.runAs(t, "comfy", "first", "den/cuda:0")
		},
		"an operator's": func(c *cluster) {
			c.claimAs("", "first", "attic")
			c.snapshot.Specs[0].Cache = nil
		},
	} {
		c := newCluster()
		c.cacheNode("den", holdsThree, holdsTwo)
		prepare(c)
		c.settle(t)
		var excludes []string
		if len(c.find("den").Devices) > 1 {
			excludes = []string{"den/cuda:1"}
		}
		c.claimAs("comfy", "second", excludes...)
		c.expectLocations(t, name, "first=gpu second=gpu")
	}
}

func TestDuplicateLeavesWhenItsRunEnds(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.cacheNode("den", holdsThree, holdsTwo)
	c.claimAs("comfy", "job", "attic")
	c.settle(t)
	c.claimAs("comfy", "shared")
	c.settle(t)
	c.release("job")
	c.expectLocations(t, "after the job", "job=unloaded shared=gpu")
}

func TestDuplicateYieldsToAReplica(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.addPCs("den", "attic")
	c.runAs(t, "comfy", "job", "den")
	c.claimAs("comfy", "shared")
	c.expectLocations(t, "without a demand", "job=gpu shared=gpu")
	c.setDemand("shared", Demand{Ready: 4, Expected: 1000})
	c.expectLocations(t, "with a batch", "job=unloaded shared=gpu")
	if got := c.replicaNodes("shared"); got != "attic" {
		t.Errorf("the replicas are on %q, want attic", got)
	}
}

func TestPartsOfOneCheckpointAreNoDuplicates(t *testing.T) {
	t.Parallel()
	h := newHousehold(t, "den")
	for _, name := range []string{"text_encoder", "vae"} {
		spec := h.addRecorded(name, name, 12, 1e9, 1e12)
		spec.Model = "id-vae"
		spec.Recorded.Files = []RecordedFile{{ID: spec.Model}}

		h.deploy(spec)
	}
	h.runAs(t, "comfy", "text_encoder", "attic")
	h.runAs(t, "comfy", "vae")
	h.expectLocations(t, "after both", "text_encoder=gpu vae=gpu")
}

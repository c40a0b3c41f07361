// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planner_test

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner"
	"github.com/distorch/distorch/test/support/sweep"
)

// placeStep returns the step time of FLUX.1-dev on the nodes of a cluster file. rest follows the list of nodes.
func placeStep(t *testing.T, objective placement.ObjectiveKind, nodes []string, rest string) float64 {
	t.Helper()
	q := question(t, "flux1-dev", parseCluster(t, "version: 1\nnodes:\n  - "+strings.Join(nodes, "\n  - ")+"\n"+rest))
	placed, err := q.Source.Place(q.Tables, placement.Objective{Kind: objective}, q.Limits, planner.Brief)
	if err != nil || placed.Plan == nil {
		t.Fatalf("no plan for %v: %v", nodes, err)
	}
	return placed.Plan.StepSeconds
}

func describeNode(name, nic, gpu string, gpus int) string {
	return fmt.Sprintf("{name: %q, nic: %s, ram: 256GB, devices: [{device: %s, count: %d}]}", name, nic, gpu, gpus)
}

// Each case crosses a size at which the search must leave candidates out.
func TestMoreNodesAreNeverSlower(t *testing.T) {
	t.Parallel()
	servers := func(n int) []string { return []string{describeNode(fmt.Sprintf("a{1..%d}", n), "1gbps", "rtx3090", 8)} }
	var fastOnSlowLinks []string
	for i := range 9 {
		fastOnSlowLinks = append(fastOnSlowLinks, describeNode(fmt.Sprint("fast", i), fmt.Sprint(1000+i, "mbps"), "rtx4090", 1))
	}
	for name, c := range map[string]struct {
		objective   placement.ObjectiveKind
		nodes, more []string
		rest        string
	}{
		"1,032 GPUs for an image": {placement.ObjectiveLatency, servers(2), []string{describeNode("b{1..127}", "1gbps", "rtx3090", 8)}, ""},
		"136 GPUs for a queue":    {placement.ObjectiveThroughput, servers(16), []string{describeNode("b", "1gbps", "rtx3090", 8)}, ""},
		"a group over fast links": {placement.ObjectiveLatency, []string{
			describeNode("a{1..2}", "100gbps", "rtx3090", 1), describeNode("b{1..2}", "200gbps", "rtx3090", 1),
		}, fastOnSlowLinks, ""},
		"a group in a machine of a rack": {
			placement.ObjectiveLatency, []string{describeNode("a", "1gbps", "rtx3090", 4), describeNode("b", "1gbps", "rtx3090", 1)}, fastOnSlowLinks,
			"groups: [{name: rack, kind: rack, nodes: [a, b], rate: 1gbps}]",
		},
	} {
		t.Run(name, func(t *testing.T) {
			before, after := placeStep(t, c.objective, c.nodes, c.rest), placeStep(t, c.objective, append(c.nodes, c.more...), c.rest)
			if after > before*(1+1e-9) {
				t.Errorf("a step takes %g s, and %g s with more nodes", before, after)
			}
		})
	}
}

func TestRandomFurtherNodesAreNeverSlower(t *testing.T) {
	t.Parallel()
	gpus, nics := []string{"rtx3060", "rtx3090", "rtx4090", "rtx5090"}, []string{"100mbps", "1gbps", "10gbps", "100gbps"}
	for seed := range uint64(sweep.Seeds(t, 3, 12)) {
		r := rand.New(rand.NewPCG(seed, 1))
		objective := []placement.ObjectiveKind{placement.ObjectiveLatency, placement.ObjectivePair, placement.ObjectiveThroughput}[seed%3]
		var nodes []string
		before := 0.0
		for _, size := range []int{2, 6, 14} {
			for len(nodes) < size {
				nodes = append(nodes, describeNode(fmt.Sprint("n", len(nodes)), nics[r.IntN(len(nics))], gpus[r.IntN(len(gpus))], 1<<r.IntN(3)))
			}
			after := placeStep(t, objective, nodes, "")
			if before > 0 && after > before*(1+1e-9) {
				t.Errorf("seed %d, %s: a step takes %g s, and %g s on all of:\n%s", seed, objective, before, after, strings.Join(nodes, "\n"))
			}
			before = after
		}
	}
}

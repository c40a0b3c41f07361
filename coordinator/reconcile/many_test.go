// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"fmt"
	"testing"
)

// crowd returns a cluster that has lost the node which ran all of its many deployments.
func crowd(deployments, nodes int, memory uint64) *cluster {
	c := newCluster()
	c.node("big", 40e9)
	for i := range deployments {
		c.deploy(Spec{Name: fmt.Sprintf("d%03d", i), Model: "id-tiny", Workload: Workload{Dims: map[string]int64{"width": 128, "height": 128, "text_tokens": 64, "batch": 1}}})
	}
	c.apply(Step(c.snapshot))
	for i := range nodes {
		c.node(fmt.Sprintf("n%02d", i), memory)
	}
	c.drop("big")
	return c
}

// The deployments of a lost node are spread over several equal nodes, because a node loads one deployment at a time.
func TestLostNodeIsShared(t *testing.T) {
	t.Parallel()
	c := crowd(30, 5, 2e9)
	on := map[string]int{}
	for _, e := range c.step(t) {
		on[e.Plan.Stages[0].Name]++
	}
	for name, n := range on {
		if n > 12 {
			t.Errorf("%d of 30 deployments are on %s", n, name)
		}
	}
}

// BenchmarkLostNode measures the decision after the loss of a node with 200 deployments, with memory for all,
// some or none of them.
func BenchmarkLostNode(b *testing.B) {
	for _, memory := range []uint64{2e9, 40e6, 10e6, 1e6} {
		b.Run(fmt.Sprintf("%dMB", memory/1e6), func(b *testing.B) {
			c := crowd(200, 49, memory)
			placed := 0
			for b.Loop() {
				placed = 0
				for _, e := range Step(c.snapshot) {
					if len(e.Plan.Stages) > 0 {
						placed++
					}
				}
			}
			b.ReportMetric(float64(placed), "placed")
		})
	}
}

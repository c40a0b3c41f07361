// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"slices"
	"testing"
)

// A model that needs two nodes is placed within one rack if the link to the other rack is slow, whatever the
// order of the nodes.
func TestRacks(t *testing.T) {
	t.Parallel()
	place := func(uplink float64) (racks []string) {
		c := newCluster()
		for _, name := range []string{"a", "b", "c", "d"} {
			n := c.node(name, 14e9)
			n.Rack = map[string]string{"a": "r1", "b": "r2", "c": "r1", "d": "r2"}[name]
			if n.Rack == "r2" { // a little faster, so that without racks the fastest two are d and one of r1
				n.Devices[0].Rates[1].Linear *= 1.01
			}
		}
		c.find("b").Devices[0].Rates[1].Linear /= 1.05
		c.find("a").Peers = []PeerLink{{Node: "n-b", BytesPerSecond: uplink, Latency: 1e-4}}
		c.deploy(Spec{Name: "d", Model: "id-flux-bf16", Split: "layers", Workload: Workload{Dims: words(512)}})
		c.step(t)
		for _, s := range c.plan("d").Stages {
			if r := c.snapshot.Nodes[slices.IndexFunc(c.snapshot.Nodes, func(n Node) bool { return n.ID == s.Node })].Rack; !slices.Contains(racks, r) {
				racks = append(racks, r)
			}
		}
		return racks
	}
	if got := place(1e6); len(got) != 1 {
		t.Errorf("over a slow way: %v", got)
	}
	if got := place(1.18e9); len(got) != 2 {
		t.Errorf("where all links are alike: %v", got)
	}
}

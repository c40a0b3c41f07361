// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"math"
	"slices"
	"strings"
	"testing"
)

// A download counts as load time at the rate of the slower link, which several downloads may share. The loss
// of the only node with the file stops the deployment, whatever memory the others have.
func TestOneFile(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.node("a", 30e9)
	b := c.node("b", 30e9)
	b.Link.BytesPerSecond = 1e8
	c.snapshot.Holders = slices.DeleteFunc(c.snapshot.Holders, func(h Holder) bool { return h.Node == b.ID })
	for i := range c.snapshot.Holders {
		c.snapshot.Holders[i].Content, c.snapshot.Holders[i].Sums = "good", "s"
	}
	spec := Spec{Name: "flux", ID: "d", Model: "id-flux-bf16", Split: "layers", Workload: Workload{Dims: words(512)}}
	p := Propose(c.snapshot, spec)
	if p.Err != nil || len(p.Plan.Stages) != 1 || len(p.Plan.IfLost) != 1 || !strings.Contains(p.Plan.IfLost[0].Consequence, "stops: no other node has a file of flux-bf16") {
		t.Errorf("%v: stages %v, if lost %v", p.Err, p.Plan.Stages, p.Plan.IfLost)
	}
	spec.Pins = []Pin{{Node: "b", Blocks: 57}}
	p = Propose(c.snapshot, spec)
	if p.Err != nil || p.Plan.Content != "good" || !slices.ContainsFunc(p.Plan.Notes, func(n string) bool { return strings.HasPrefix(n, "b: no file of flux-bf16 there") }) {
		t.Fatalf("%v: content %q, notes %q", p.Err, p.Plan.Content, p.Plan.Notes)
	}
	if want := 23.8e9 / 1e8; math.Abs(p.Plan.Forecast.Load-want) > 0.05*want {
		t.Errorf("loading takes %.0f s, copying 23.8 GB over 100 MB/s %.0f s", p.Plan.Forecast.Load, want)
	}

	third := *c.find("b") // both copy from a, which has the slow link
	third.ID, third.Name, third.Link = "n-c", "c", &Link{BytesPerSecond: 1e9, Latency: 1e-4}
	c.find("b").Link, c.find("a").Link = third.Link, &Link{BytesPerSecond: 1e8, Latency: 1e-4}
	c.snapshot.Nodes = append(c.snapshot.Nodes, third)
	spec.Pins = []Pin{{Node: "b", Blocks: 28}, {Node: "c", First: 28, Blocks: 29}}
	p = Propose(c.snapshot, spec)
	if want := 23.8e9 / 1e8; p.Err != nil || math.Abs(p.Plan.Forecast.Load-want) > 0.05*want {
		t.Errorf("%v: loading takes %.0f s, giving 23.8 GB to two nodes over 100 MB/s %.0f s", p.Err, p.Plan.Forecast.Load, want)
	}
}

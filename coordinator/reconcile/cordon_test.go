// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"fmt"
	"strings"
	"testing"
)

// A deployment that remains on a drained node is either moving or fits nowhere else.
func TestLeft(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.node("a", 26e9)
	c.deploy(Spec{Name: "big", Model: "id-flux-bf16", Workload: Workload{Dims: words(512)}})
	c.deploy(Spec{Name: "small", Model: "id-tiny", Workload: Workload{Dims: words(64)}})
	c.deploy(Spec{Name: "tied", Model: "id-tiny", Workload: Workload{Dims: words(64)}, Pins: []Pin{{Node: "a", Blocks: 8}}})
	c.step(t)
	c.node("b", 2e9)
	n := c.find("a")
	n.Cordoned, n.Drained = true, true
	left := func() string {
		var out []string
		for _, s := range Left(c.snapshot, "n-a") {
			out = append(out, fmt.Sprintf("%s: %v", s.Deployment, s.Err))
		}
		return strings.Join(out, "\n")
	}
	if got := left(); !strings.Contains(got, "big: deployment big: needs 2") || !strings.Contains(got, "a cannot be used (draining: until `distorch uncordon a`)") || !strings.HasSuffix(got, "\nsmall: <nil>\ntied: deployment tied: it is pinned there; deploy it without that --pin") {
		t.Error(got)
	}
	c.step(t)
	if b := Faster(c.snapshot, "small"); b == nil || !b.Beside || b.Plan.usesNode("n-a") {
		t.Errorf("small does not move: %+v", b)
	}
	if p := c.plan("big"); len(p.Stages) == 0 || p.Epoch != 1 {
		t.Errorf("big does not run on: %+v", p)
	}
}

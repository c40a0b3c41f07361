// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"strings"
	"testing"

	"github.com/distorch/distorch/placement"
)

func TestNewSizeKeepsTheClassOfNumericsOne(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		name       string
		numerics   placement.Numerics
		change     func(*cluster)
		node, note string
	}{
		{"stable takes the faster class", placement.NumericsStable, func(*cluster) {}, "fast", ""},
		{"one stays", placement.NumericsOne, func(*cluster) {}, "a", "class of its earlier requests"},
		{"together with a switch to replicas", placement.NumericsOne, func(c *cluster) { c.setPrefersReplicas(true) }, "a", ""},
		{"one moves within its class", placement.NumericsOne, func(c *cluster) {
			c.find("a").Devices[0].Allocatable = 1e6
			c.node("b", 60e9)
		}, "b", ""},
		{"its class is too small", placement.NumericsOne, func(c *cluster) { c.find("a").Devices[0].Allocatable = 1e6 }, "fast", "the output differs"},
	} {
		c := newCluster()
		c.node("a", 60e9)
		c.deploy(fluxSpec(Spec{Numerics: string(tc.numerics), Cache: &CacheUse{ClaimedAt: 1}}))
		c.step(t)
		fast := &c.node("fast", 60e9).Devices[0]
		fast.Classes = []string{"other/1/f32", "other/1/bf16"}
		for i := range fast.Rates {
			fast.Rates[i].Linear *= 10
			fast.Rates[i].Attention *= 10
		}
		tc.change(c)
		c.snapshot.Specs[0].Workload.Dims = words(1024)
		c.snapshot.Specs[0].Generation++
		c.step(t)
		if p := c.plan("d"); len(p.Stages) != 1 || p.Stages[0].Name != tc.node || !strings.Contains(strings.Join(p.Notes, "\n"), tc.note) {
			t.Errorf("%s: the plan is on %v with the notes %q, want %s and %q", tc.name, p.nodes(), p.Notes, tc.node, tc.note)
		}
	}
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement_test

import (
	"testing"

	. "github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/test/support/clusters"
)

// Of eight hosts there are too many choices of groups to search them all. These are random clusters where
// the best choice is hard to find; searched whole, each has the plan that is given here, certified optimal.
func TestGroupsThatPromiseMost(t *testing.T) {
	models, err := clusters.Models()
	if err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		model   int
		seed    uint64
		optimum float64
	}{
		{0, 15, 4.0165002724826}, {1, 15, 0.3249751425651}, {2, 15, 0.1842083235621}, {3, 3, 1.2136623997146}, {3, 9, 2.2654714153776},
	} {
		m := models[c.model]
		p := Problem{
			Model: m.Model, Constraints: Constraints{Split: SplitAuto},
			Nodes: clusters.New(clusters.Options{Mix: clusters.Mixes()[c.seed%3], Hosts: 8, Model: m.Model, NoSingle: true, Seed: c.seed}),
		}
		plan, err := Place(p, Options{SkipLosses: true})
		if err != nil {
			t.Errorf("%s, cluster %d: %v", m.Name, c.seed, err)
			continue
		}
		if over := plan.StepSeconds/c.optimum - 1; over > mostOver || over < -1e-9 {
			t.Errorf("%s, cluster %d: %v, which is %.1f %% over the optimum", m.Name, c.seed, plan.StepSeconds, 100*over)
		}
	}
}

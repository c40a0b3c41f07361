// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"strings"
	"testing"

	"github.com/distorch/distorch/placement"
)

func TestWhoKeepsToOnePipelineIsNamed(t *testing.T) {
	t.Parallel()
	for says, change := range map[string]func(*cluster, *Node){
		"":                    func(*cluster, *Node) {},
		"as the agent of b ":  func(_ *cluster, b *Node) { b.Pipelines = false },
		"as a coordinator of": func(c *cluster, _ *Node) { c.snapshot.Pipelines = false },
	} {
		cl := newCluster()
		cl.node("a", 64e9)
		change(cl, cl.node("b", 64e9))
		p := Propose(cl.snapshot, fluxSpec(Spec{Objective: placement.Objective{Kind: placement.ObjectivePair}}))
		if p.Err != nil {
			t.Fatal(p.Err)
		}
		notes := strings.Join(p.Plan.Notes, "\n")
		if several := len(p.Plan.Pipelines()) > 1; several != (says == "") || several == strings.Contains(notes, "one pipeline") || !strings.Contains(notes, says) {
			t.Errorf("%q: %d pipelines, %q", says, len(p.Plan.Pipelines()), notes)
		}
	}
}

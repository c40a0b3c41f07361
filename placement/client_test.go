// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement_test

import (
	"math"
	"testing"

	. "github.com/distorch/distorch/placement"
)

// TestClientNodeNeedsNoNetwork: of two equal nodes, the one with the client gets the model, and pays no hops.
func TestClientNodeNeedsNoNetwork(t *testing.T) {
	p := Problem{Model: smallModel(), Nodes: []Node{smallNode("a", smallDevice("cpu", KindCPU, 500)), smallNode("b", smallDevice("cpu", KindCPU, 500))}}
	far, err := Place(p, Options{})
	if err != nil {
		t.Fatal(err)
	}
	p.Nodes[1].HasClient = true
	near, err := Place(p, Options{})
	if err != nil {
		t.Fatal(err)
	}
	if far.Stages[0].Node != "a" || near.Stages[0].Node != "b" || math.Abs(far.StepSeconds-far.Parts.Hops-near.StepSeconds) > 1e-6 {
		t.Errorf("without a client:\n%swith one on b:\n%s", far.Explain(), near.Explain())
	}
	// The client's slow link also limits the other node: 30 bytes at 1 byte/s, and two latencies of 0.5 s.
	p.Nodes[1].Link.BytesPerSecond, p.Constraints.Exclude = 1, []string{"b"}
	if plan, err := Place(p, Options{}); err != nil || plan.Parts.Hops != 31 {
		t.Errorf("%+v, %v", plan, err)
	}
}

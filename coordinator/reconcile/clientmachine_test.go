// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"testing"

	"github.com/distorch/distorch/internal/planner"
)

func TestEqualMachinesPreferThatOfComfyUI(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.gpuNode("a", 48e9, 64e9)
	c.gpuNode("b", 48e9, 64e9)
	for _, name := range []string{"a", "b"} {
		p := Propose(c.snapshot, fluxSpec(Spec{Split: "layers", ComfyUI: &ClientMachine{Nodes: []string{name}, HasCoordinator: true}}))
		if p.Err != nil || len(p.Plan.Stages) != 1 || p.Plan.Stages[0].Name != name {
			t.Fatalf("ComfyUI on %s: stages %v, error %v", name, p.Plan.Stages, p.Err)
		}
		if f := p.Plan.ComfyUIForwards; f["a"] <= 0 || f["a"] != f["b"] {
			t.Errorf("ComfyUIs on either machine may share the plan, but it compares with %v", f)
		}
	}
}

func TestVerdictComparesWithTheMachineOfComfyUI(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.gpuNode("a", 48e9, 64e9)
	c.gpuNode("b", 48e9, 64e9)
	verdict := func(nodes ...string) *planner.Verdict {
		t.Helper()
		p := Propose(c.snapshot, fluxSpec(Spec{ComfyUI: &ClientMachine{Nodes: nodes}}))
		asked, err := p.Ask(planner.Options{Verdict: true}, "")
		if err != nil {
			t.Fatal(err)
		}
		return asked.Answer.Verdict
	}
	if got := verdict("b").Comparison; got == nil || got.Node != "b" || got.IsNodeAssumed {
		t.Errorf("ComfyUI on b: %+v", got)
	}
	if got := verdict().Comparison; got != nil {
		t.Errorf("a machine without an agent has no measured GPU, but got %+v", got)
	}
}

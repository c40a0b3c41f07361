// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"

	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner"
	"github.com/distorch/distorch/placement/planner/header"
	"github.com/distorch/distorch/placement/planner/workflow"
	"github.com/distorch/distorch/placement/whatif"
)

// offlineComparison returns the verdict for a description of the household's hardware, as in a cluster file.
func (h *household) offlineComparison(spec Spec) *workflow.Comparison {
	m := newReconciler(h.snapshot).model[spec.Model]
	params, _ := families.Params(m.Arch, m.Params)
	model := header.FromParams(m.Name, params, Tables)
	model.Stored, model.GPUTables = m.Stored, GPUTables
	source := &planner.Offline{Model: model, Constraints: placement.Constraints{Numerics: placement.NumericsStable}}
	for _, n := range h.snapshot.Nodes {
		machine := n.Inventory()
		machine.HasClient = n.Name == "den"
		source.Cluster.Nodes = append(source.Cluster.Nodes, machine)
	}
	answer, err := planner.Answer(planner.Question{
		Source: source, Tables: model.Defaults(whatif.Tables{Workload: planner.FormatWorkload(spec.Workload.Dims)}),
		Usual: model.Usual(), Objective: spec.Objective, Options: planner.Options{Verdict: true},
	})
	if err != nil {
		h.t.Fatal(err)
	}
	return answer.Verdict.Comparison
}

// On random hardware, the verdict does not depend on which PC has the file, or on whether it is hashed or loaded.
func TestLiveVerdictEqualsThatOfAClusterFile(t *testing.T) {
	t.Parallel()
	for seed := range uint64(12) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			r, h := rand.New(rand.NewPCG(seed, 0)), newHousehold(t, "den", "attic")
			for i := range h.snapshot.Nodes {
				n := &h.snapshot.Nodes[i]
				h.speedUp(n.Name, 1+2*r.Float64())
				n.Devices[0].Allocatable, n.Link.BytesPerSecond = 8e9+r.Uint64N(16e9), 3e7+3e8*r.Float64()
			}
			name := []string{"flux2-klein-4b", "z-image-turbo", "z-image"}[seed%3]
			spec := h.addPublished(name, name, []tensor.DType{tensor.BF16, tensor.F8E4M3}[r.IntN(2)], 8e9, words(1024))
			if name == "z-image" {
				spec.Objective.Kind = placement.ObjectivePair
			}
			hasCopy := false
			switch seed % 4 {
			case 0:
				h.snapshot.Holders[0].Content, h.snapshot.Holders[0].Sums = "", ""
			case 1:
				h.snapshot.Holders, hasCopy = append(h.snapshot.Holders, Holder{Model: spec.Model, Node: "n-attic"}), true
			case 2:
				h.specs[name] = []Spec{spec}
				h.hold(name, 1, Demand{})
			}
			spec.Name, spec.Cache = "", nil
			got, want := askPlanner(t, h.cluster, spec, planner.Options{}, "").Answer.Verdict.Comparison, h.offlineComparison(spec)
			summary := func(c *workflow.Comparison) []any { return []any{c.Keep, c.QueueDevices, c.Speedup, c.QueueSpeedup} }
			if diff := cmp.Diff(summary(want), summary(got), cmpopts.EquateApprox(0.01, 0)); diff != "" || got.QueueSpeedup < 1.2 {
				t.Errorf("%s\n%s", got.Text, diff)
			}
			seconds := 8e9 / min(h.find("den").Link.BytesPerSecond, h.find("attic").Link.BytesPerSecond)
			if c := got.FileCopy; (c == nil) != hasCopy || c != nil && (!slices.Equal(c.Nodes, []string{"attic"}) || math.Abs(c.Seconds-seconds) > 1e-6) {
				t.Errorf("the copy is %+v; attic has the file: %t, and copying takes %.0f s", c, hasCopy, seconds)
			}
		})
	}
}

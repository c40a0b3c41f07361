// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"math"
	"slices"
	"testing"

	"github.com/distorch/distorch/model/recording"
	"github.com/distorch/distorch/model/tensor"
)

func TestRecordedTableCountsEachOperation(t *testing.T) {
	t.Parallel()
	const operations = 200
	spec := recordedSpec(t)
	spec.Recorded = recordedChain(t, tensor.BF16, slices.Repeat([]int{64, 32, 128}, operations)[:operations+1])
	table, err := buildCostTable(&spec, spec.Recorded.Model, "bf16", nil)
	if err != nil {
		t.Fatal(err)
	}
	for _, own := range []bool{false, true} {
		for _, form := range []int{formPacked, formStored} {
			m := table.model(form, own)
			issue := m.Head.Issue + m.Tail.Issue
			for _, r := range m.Runs {
				issue += float64(r.Count) * r.Block.Issue
			}
			if m.MinStep != recording.ReplaySeconds(operations) || math.Abs(issue/recording.IssueSeconds(operations)-1) > 1e-9 {
				t.Errorf("form %d: %d operations take %g s to record and %g s to issue", form, operations, m.MinStep, issue)
			}
		}
	}
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage

import (
	"testing"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// Two block tables may give one weight different dtypes of equal size.
func TestRecordedWeightsAreComparedInTheirPackedForm(t *testing.T) {
	segment := func(w graph.RecordedWeight) *graph.Segment {
		r := &graph.Recorded{Weights: []graph.RecordedWeight{w}}
		return &graph.Segment{Weights: []graph.Weight{{Name: "w"}}, Steps: []graph.Step{{Node: graph.Node{Recorded: r}}}}
	}
	old := segment(graph.RecordedWeight{DType: tensor.BF16})
	for name, c := range map[string]struct {
		segment *graph.Segment
		want    bool
	}{
		"more rows":      {segment(graph.RecordedWeight{DType: tensor.BF16, Rows: 9}), true},
		"another dtype":  {segment(graph.RecordedWeight{DType: tensor.F16}), false},
		"a fused kernel": {segment(graph.RecordedWeight{DType: tensor.BF16, Kernel: "fp8"}), false},
		"hand-written":   {&graph.Segment{Weights: old.Weights}, false},
	} {
		if got := isPackedAlike(c.segment, old, 0, 0); got != c.want {
			t.Errorf("%s: packed alike %v", name, got)
		}
	}
}

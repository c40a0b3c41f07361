// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage

import (
	"testing"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// Two block tables may give one weight different dtypes of equal size, or different preparations.
func TestRecordedWeightsAreComparedInTheirPackedForm(t *testing.T) {
	segment := func(w graph.RecordedWeight, piece string) *graph.Segment {
		r := &graph.Recorded{Weights: []graph.RecordedWeight{w}, Prepare: []graph.Preparation{{Piece: []byte(piece)}}}
		return &graph.Segment{Weights: []graph.Weight{{Name: "w"}}, Steps: []graph.Step{{Node: graph.Node{Recorded: r}}}}
	}
	old := segment(graph.RecordedWeight{DType: tensor.BF16}, "a")
	for name, c := range map[string]struct {
		segment          *graph.Segment
		packed, prepared bool
	}{
		"more rows":        {segment(graph.RecordedWeight{DType: tensor.BF16, Rows: 9}, "a"), true, true},
		"another dtype":    {segment(graph.RecordedWeight{DType: tensor.F16}, "a"), false, false},
		"a fused kernel":   {segment(graph.RecordedWeight{DType: tensor.BF16, Kernel: "fp8"}, "a"), false, false},
		"another strength": {segment(graph.RecordedWeight{DType: tensor.BF16}, "b"), true, false},
		"hand-written":     {&graph.Segment{Weights: old.Weights}, false, false},
	} {
		if packed, prepared := isPackedAlike(c.segment, old, 0, 0), isPreparedAlike(c.segment, old); packed != c.packed || prepared != c.prepared {
			t.Errorf("%s: packed alike %v, prepared alike %v", name, packed, prepared)
		}
	}
}

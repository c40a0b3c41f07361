// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package columns_test

import (
	"testing"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/columns"
	"github.com/distorch/distorch/model/tensor"
)

// program specialises a published model for a small image.
func program(t *testing.T, p arch.Published) *graph.Program {
	t.Helper()
	m := p.Params.Build(arch.Options{})
	words := map[string]int64{"width": 320, "height": 256}
	if _, ok := p.Workload["frames"]; ok {
		words["frames"] = 9
	}
	dims, err := m.Request(families.Workload(p.Params, words))
	if err != nil {
		t.Fatal(err)
	}
	out, err := graph.Specialise(m, dims, tensor.BF16)
	if err != nil {
		t.Fatal(err)
	}
	return out
}

// Every published model can be sharded. Together the ranks hold all weights, and each has little more than
// its share of the weights and of the work.
func TestPublishedModels(t *testing.T) {
	for _, p := range families.Published() {
		if p.Params.Build(arch.Options{}).HasCaches() {
			continue // see TestParallelismRefusesCaches
		}
		t.Run(p.Name, func(t *testing.T) {
			prog := program(t, p)
			for _, weights := range [][]float64{{1, 1}, {3, 1, 2}} {
				sum := 0.0
				for _, w := range weights {
					sum += w
				}
				c, err := columns.New(prog, weights, false)
				if err != nil {
					t.Fatal(err)
				}
				s, err := c.At(prog)
				if err != nil {
					t.Fatal(err)
				}
				for run := range prog.Runs {
					whole := prog.Runs[run].Block.Cost
					var elements int64
					for rank, w := range weights {
						var own graph.Cost
						for step := range s.Steps(run) {
							piece, err := s.Piece(run, step, rank)
							if err != nil {
								t.Fatal(err)
							}
							if piece != nil {
								own.WeightElements += piece.Segment.Cost.WeightElements
								own.LinearFLOPs += piece.Segment.Cost.LinearFLOPs
								own.AttentionFLOPs += piece.Segment.Cost.AttentionFLOPs
							}
						}
						elements += own.WeightElements
						const much = 0.1
						if share := w / sum; float64(own.WeightElements) > (share+much)*float64(whole.WeightElements) ||
							float64(own.LinearFLOPs) > (share+much)*float64(whole.LinearFLOPs) || float64(own.AttentionFLOPs) > (share+much)*float64(whole.AttentionFLOPs) {
							t.Errorf("run %d, rank %d of %v: %+v of %+v", run, rank, weights, own, whole)
						}
					}
					if elements < whole.WeightElements {
						t.Errorf("run %d: ranks have %d of %d weights", run, elements, whole.WeightElements)
					}
					t.Logf("%v run %d: %d steps, %v between them, of %v state", weights, run, s.Steps(run), s.Between, prog.Runs[run].State[0].Bytes)
				}
			}
		})
	}
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// ComputeInt8 is the optional mode that multiplies int8 layers in integer arithmetic.
const ComputeInt8 = "int8"

// ClassInt8 is the suffix that ComputeInt8 adds to a numerics class.
const ClassInt8 = "+i8"

// int8FractionOf returns the fraction of a model's linear FLOPs that is computed in integer arithmetic.
func int8FractionOf(p *graph.Program, stored map[string]tensor.DType, as weightFormats) float64 {
	if as.compute != ComputeInt8 {
		return 0
	}
	launches, err := p.Stage(0, p.Model.Blocks(), true, true)
	if err != nil {
		return 0
	}
	launches = graph.Int8(launches, func(i int, w graph.WeightID) tensor.DType {
		l := launches[i]
		return stored[graph.WholeWeight(graph.Resolve(l.Segment.Weights[w].Name, l.Index))]
	})
	codes, all := 0.0, 0.0
	for _, l := range launches {
		codes += float64(l.Segment.Int8FLOPs())
		all += float64(l.Segment.Cost.LinearFLOPs)
	}
	return codes / max(all, 1)
}

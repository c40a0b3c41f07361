// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package blocktable

import (
	"cmp"
	"slices"

	"github.com/distorch/distorch/model/footprint"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/placement"
)

// ShardCostOf returns the working memory of a sharded member on PyTorch. It returns the zero value unless the program
// makes one video, and members can divide all of its parts by tokens.
func ShardCostOf(p *graph.Program) placement.ShardCost {
	isVideo := slices.ContainsFunc(p.Model.Dims, func(d graph.Dim) bool { return d.Request == "frames" && p.Dims[d.Name] > 1 })
	isBatch := slices.ContainsFunc(p.Model.Dims, func(d graph.Dim) bool { return d.Request == "batch" && p.Dims[d.Name] > 1 })
	if !isVideo || isBatch || p.Model.IsRecorded() || p.Model.StateBits() > 0 {
		return placement.ShardCost{}
	}
	cost, err := interpolateShards(p)
	if err != nil {
		return placement.ShardCost{}
	}
	return cost
}

// interpolateShards derives a ShardCost from the exact sizes of a member with no share and of a member with all tokens.
// The search cannot afford to lay out the buffers for every share that it tries.
func interpolateShards(p *graph.Program) (placement.ShardCost, error) {
	shards, err := footprint.NewShards(p, placement.ShardHeadGroups, footprint.Torch)
	if err != nil {
		return placement.ShardCost{}, err
	}
	stage := footprint.Stage{Program: p, Head: true, Tail: true, Blocks: p.Model.Blocks(), HasDedicatedMemory: true, Sharded: true}
	launches := []footprint.Launch{{Segment: p.Head, Scratch: shards.Scratch(0)}, {Segment: p.Tail}}
	for i := range p.Runs {
		launches = append(launches, footprint.Launch{Segment: p.Runs[i].Block})
	}
	withoutWeights, stageErr := stage.Of(launches)
	none, noneErr := shards.Buffers([]float64{0, 1}, []float64{0, 1}, 0)
	all, allErr := shards.Buffers([]float64{1}, []float64{1}, 0)
	window := all.Window - none.Window
	return placement.ShardCost{
		Fixed:  placement.Bytes(withoutWeights.Peak() + none.Sum()),
		Tokens: placement.Bytes(all.Sum() - none.Sum() - window),
		Window: placement.Bytes(window),
	}, cmp.Or(stageErr, noneErr, allErr)
}

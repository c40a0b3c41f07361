// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package blocktable

import (
	"cmp"
	"slices"

	"github.com/distorch/distorch/model/footprint"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/shares"
	"github.com/distorch/distorch/placement"
)

// shardGroups is the number of head groups by which a sharded member's scratch memory is estimated.
const shardGroups = 16

// ShardCostOf returns the working memory of a sharded member on PyTorch. It returns the zero value unless the program makes one
// video, and members can divide all of its parts by tokens.
func ShardCostOf(p *graph.Program) placement.ShardCost {
	isVideo := slices.ContainsFunc(p.Model.Dims, func(d graph.Dim) bool { return d.Request == "frames" && p.Dims[d.Name] > 1 })
	if !isVideo || p.Model.IsRecorded() || p.Model.StateBits() > 0 {
		return placement.ShardCost{}
	}
	cut, err := shares.NewSharded(p, shardGroups)
	if err != nil {
		return placement.ShardCost{}
	}
	all, err := cut.At(p)
	if err != nil || all.Program != p {
		return placement.ShardCost{}
	}
	scratch, scratchErr := all.ShardScratch(footprint.TorchTemporaries)
	first, firstErr := cut.Reserve(all, []float64{0, 1}, []float64{0, 1}, 0)
	only, onlyErr := cut.Reserve(all, []float64{1}, []float64{1}, 0)
	if cmp.Or(scratchErr, firstErr, onlyErr) != nil {
		return placement.ShardCost{}
	}
	least, most := first.Memory(), only.Memory() // with no share, and with all tokens
	step, _ := graph.StepLayout(p)
	fixed := scratch + least.Sum() + step.Bytes + graph.OutputLayout(p).Bytes + graph.ConditioningLayout(p).Bytes
	for i := range p.Constants {
		fixed += p.Constants[i].Bytes
	}
	window := most.Window - least.Window
	return placement.ShardCost{Fixed: placement.Bytes(fixed), Tokens: placement.Bytes(most.Sum() - least.Sum() - window), Window: placement.Bytes(window)}
}

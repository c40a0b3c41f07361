// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package blocktable

import (
	"testing"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/footprint"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/placement"
)

// The search interpolates a member's buffers, which the agent lays out exactly.
func TestShardCostMatchesTheLayout(t *testing.T) {
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	for _, name := range []string{"wan2.1-14b", "ltx-2"} {
		k, err := Lookup(name)
		must(err)
		model := k.model.Build(arch.Options{})
		dims, err := model.Request(families.Workload(k.model, map[string]int64{"width": 1920, "height": 1088, "frames": 241}))
		must(err)
		p, err := graph.Specialise(model, dims, tensor.BF16)
		must(err)
		shards, err := footprint.NewShards(p, placement.ShardHeadGroups, footprint.Torch)
		must(err)
		none, err := shards.Buffers([]float64{0, 1}, []float64{0, 1}, 0)
		must(err)
		cost, split := ShardCostOf(p), []float64{0.5, 0.5}
		for member, share := range split {
			buffers, err := shards.Buffers(split, split, member)
			must(err)
			exact := cost.Fixed + placement.Bytes(buffers.Sum()-none.Sum())
			if ratio := float64(cost.At(share)) / float64(exact); ratio < 0.99 || ratio > 1.01 {
				t.Errorf("%s, member %d: the search counts %v, and the layout has %v", name, member, cost.At(share), exact)
			}
		}
	}
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package convert

import (
	"testing"

	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/wan"
	"github.com/distorch/distorch/model/graph"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func TestGraphsAreCachedByStateBitsAndLoRAs(t *testing.T) {
	var cache ModelCache
	m := &reconcile.Model{Graph: wan.Model{Channels: 16, Hidden: 256, Heads: 4, MLP: 1024, Context: 32, Blocks: 4}.Build(arch.Options{})}
	get := func(bits uint32, loras ...*pb.LoRA) *graph.Model {
		g, err := cache.CodedGraph(m, &pb.Plan{StateBits: bits, Loras: loras})
		if err != nil {
			t.Fatal(err)
		}
		return g
	}
	first := get(3)
	if get(0) != m.Graph || get(4) == first || get(3, &pb.LoRA{Id: "l"}) == first {
		t.Error("another plan got the cached graph")
	}
	if get(3) != first {
		t.Error("the graph was rewritten again")
	}
}

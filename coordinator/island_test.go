// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"fmt"
	"testing"

	"github.com/distorch/distorch/coordinator/internal/convert"
	"github.com/distorch/distorch/coordinator/internal/readiness"
	"github.com/distorch/distorch/placement"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// A stage goes on without a member that shares its tokens, and not without a rank.
func TestNoRankIsDoneWithout(t *testing.T) {
	for split, want := range map[string]string{"tokens": "node b lost; the others compute its tokens too", store.SplitWeights: ""} {
		p := &pb.Plan{Stages: []*pb.Stage{{Split: split, Members: []*pb.Member{{}, {Node: "n-b", NodeName: "b", Incarnation: "1"}}}}}
		if got := readiness.LostMembers(&store.State{}, p); got != want {
			t.Errorf("%s: %q", split, got)
		}
	}
}

// Plans that are made from what live nodes say have the islands that a deployment has.
func TestIslandsOfInventory(t *testing.T) {
	var nodes []*pb.NodeStatus
	for _, n := range [][2]string{{"a", "left"}, {"b", "left"}, {"c", ""}, {"d", ""}, {"e", ""}, {"unmeasured", ""}} {
		s := &pb.NodeStatus{Link: &pb.LinkRecord{NicBytesPerSecond: 1e9}, Record: &pb.NodeRecord{
			Id: n[0], Name: n[0], Labels: map[string]string{convert.IslandLabel: n[1]},
			Devices: []*pb.Device{{Name: "cpu", MemoryAllocatableBytes: 8e9, NumericsClasses: []string{"native/1/bf16"}, Rates: []*pb.Rates{{
				Dtype: "bf16", Elements: 1 << 20, LinearFlopsPerSecond: 1e11, AttentionFlopsPerSecond: 1e11, ExpandBytesPerSecond: 5e9, ElementwiseBytesPerSecond: 2e10,
			}}}},
		}}
		if n[0] == "unmeasured" {
			s.Link = nil
		}
		nodes = append(nodes, s)
	}
	for asked, want := range map[bool]string{false: "[[a b]]", true: "[[a b] [c d]]"} {
		c := Inventory(nodes)
		WithRanks(&c, nodes, []string{"e"}, asked)
		var got [][]placement.NodeID
		for _, g := range c.Groups {
			got = append(got, g.Nodes)
		}
		if fmt.Sprint(got) != want || c.Nodes[0].Ranks != placement.RanksAny {
			t.Errorf("asked for: %v; islands %v, ranks %q", asked, got, c.Nodes[0].Ranks)
		}
	}
}

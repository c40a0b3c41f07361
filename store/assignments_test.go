// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"testing"

	"google.golang.org/protobuf/proto"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// A further member's part has all that the stage has, but for what it says itself, empty or not.
func TestSeats(t *testing.T) {
	t.Parallel()
	tier := []*pb.BlockTier{{Blocks: 3}}
	p := &pb.Plan{Stages: []*pb.Stage{{
		Node: "a", Device: "cuda:0", Blocks: 8, Head: true, Stored: true, Slots: 2, Tiers: tier, NumericsClass: "c",
		Members: []*pb.Member{{Node: "a", Share: 0.6}, {Node: "b", Device: "cpu", Share: 0.4, Ring: 2, Tiers: []*pb.BlockTier{{Blocks: 5}}, Forecast: &pb.StageForecast{PeakBytes: 7}}},
	}, {Node: "c"}}}
	all := Seats(p)
	if len(all) != 3 || all[0].Stage != p.Stages[0] || all[1].Member != 1 || all[2].Index != 1 {
		t.Fatalf("%v", all)
	}
	want := &pb.Stage{
		Node: "b", Device: "cpu", Blocks: 8, Head: true, Ring: 2, Tiers: []*pb.BlockTier{{Blocks: 5}}, NumericsClass: "c", Forecast: &pb.StageForecast{PeakBytes: 7}, Members: p.Stages[0].Members,
	}
	if !proto.Equal(all[1].Stage, want) {
		t.Errorf("got %v, want %v", all[1].Stage, want)
	}
	if p.Stages[0].Node != "a" || len(p.Stages[0].Tiers) != 1 {
		t.Error("the plan was changed")
	}
}

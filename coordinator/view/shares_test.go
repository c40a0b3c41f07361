// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package view

import (
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func TestShares(t *testing.T) {
	stage := func(node string, pipeline, blocks uint32, members ...*pb.Member) *pb.Stage {
		return &pb.Stage{NodeName: node, Pipeline: pipeline, Blocks: blocks, Members: members}
	}
	group := stage("a", 0, 4, &pb.Member{NodeName: "a", Share: 0.75}, &pb.Member{NodeName: "b", Share: 0.25})
	for name, tc := range map[string]struct {
		stages   []*pb.Stage
		pipeline int
		timings  []*pb.StageTiming
		want     map[string]float64
	}{
		"two stages":            {stages: []*pb.Stage{stage("a", 0, 6), stage("b", 0, 2)}, want: map[string]float64{"a": 0.75, "b": 0.25}},
		"two GPUs of one node":  {stages: []*pb.Stage{stage("a", 0, 6), stage("a", 0, 2)}, want: map[string]float64{"a": 1}},
		"the second replica":    {stages: []*pb.Stage{stage("a", 0, 8), stage("b", 1, 8)}, pipeline: 1, want: map[string]float64{"b": 1}},
		"a shared stage":        {stages: []*pb.Stage{group, stage("b", 0, 4)}, want: map[string]float64{"a": 0.375, "b": 0.625}},
		"a member took no part": {stages: []*pb.Stage{group}, timings: []*pb.StageTiming{{Without: []uint32{1}}}, want: map[string]float64{"a": 1}},
		"no stages":             {want: map[string]float64{}},
	} {
		got := map[string]float64{}
		for _, s := range Shares(&pb.Plan{Stages: tc.stages}, tc.pipeline, tc.timings) {
			got[s.NodeName] = s.Share
		}
		if diff := cmp.Diff(tc.want, got, cmpopts.EquateApprox(0, 1e-12)); diff != "" {
			t.Errorf("%s (-want +got):\n%s", name, diff)
		}
	}
}

func TestForwardMembersOmitsAbsentOnes(t *testing.T) {
	members := []*pb.Member{{NodeName: "a", Device: "cuda:0", Share: 0.75, Heads: 0.7}, {NodeName: "a", Device: "cuda:1", Share: 0.25}}
	plan := &pb.Plan{Stages: []*pb.Stage{{Members: members}, {Pipeline: 1, Members: members}}}
	got := ForwardMembers(plan, 0, []*pb.StageTiming{{Without: []uint32{1}}})
	if diff := cmp.Diff([]ForwardMember{{"a", "cuda:0", 0.75, 0.7}}, got); diff != "" {
		t.Error(diff)
	}
}

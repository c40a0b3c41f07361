// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package loader

import (
	"slices"

	"google.golang.org/protobuf/proto"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// withoutLaterReplicas returns a plan without the on-demand stages that follow the node's own stages.
// Those join and leave within an epoch, and must not make this node load again. Earlier ones stay,
// because they determine the indices of its stages.
func withoutLaterReplicas(p *pb.Plan, node string) *pb.Plan {
	end := len(p.GetStages())
	for end > 0 && p.Stages[end-1].GetOnDemand() && p.Stages[end-1].GetNode() != node {
		end--
	}
	if end == len(p.GetStages()) {
		return p
	}
	out := proto.CloneOf(p)
	out.Stages = slices.Clip(out.Stages[:end])
	return out
}

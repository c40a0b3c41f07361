// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"slices"

	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/placement"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// countSlowdowns counts, from the costliest on: plans that fit nowhere, offloaded blocks, blocks that are
// dequantised at every use, and stages of a pipeline.
func countSlowdowns(proposals []*reconcile.Proposal) []int {
	var refused, offloaded, stored, stages int
	for _, p := range proposals {
		if p.Err != nil {
			refused++
		}
		for _, stage := range p.Plan.Stages {
			if stage.Pipeline > 0 {
				continue
			}
			stages++
			if stage.Stored {
				stored += stage.Blocks
			}
			for _, t := range stage.Tiers {
				if t.Kind != placement.TierDevice {
					offloaded += t.Blocks
				}
			}
		}
	}
	return []int{refused, offloaded, stored, stages}
}

// isFullyResident reports whether a plan keeps all blocks on the devices that compute them.
func isFullyResident(p *pb.Plan) bool {
	return len(p.GetStages()) > 0 && !slices.ContainsFunc(p.GetStages(), func(s *pb.Stage) bool {
		return slices.ContainsFunc(s.GetTiers(), func(t *pb.BlockTier) bool { return t.GetKind() != pb.BlockTier_DEVICE })
	})
}

// findShrinkFraction returns the part of a plan's scratch memory below which a request may get a smaller plan.
// The margin keeps a shorter text from causing that. Members that share tokens load all weights again, so they also
// keep their plan for the first stage of a two-stage video, which has a quarter of the tokens.
func findShrinkFraction(p *pb.Plan) float64 {
	if slices.ContainsFunc(p.GetStages(), func(s *pb.Stage) bool { return s.GetSplit() == string(placement.SplitTokens) }) {
		return 1.0 / 8
	}
	return 3.0 / 4
}

// isWorseThan reports whether s would run a request more slowly than other. Forecasts cannot tell,
// because each is for its own workload. The causes of a slowdown are compared instead.
func (s sized) isWorseThan(other sized) bool {
	return slices.Compare(countSlowdowns(s.proposals), countSlowdowns(other.proposals)) > 0
}

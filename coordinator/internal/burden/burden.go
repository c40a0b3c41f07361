// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package burden ranks plans for different workloads by the causes of a slowdown.
//
// The coordinator imports it. It is pure.
package burden

import (
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/placement"
)

// Count counts, from the costliest on: plans that fit nowhere, offloaded blocks, blocks that are
// dequantised at every use, and stages of a pipeline.
func Count(proposals []*reconcile.Proposal) []int {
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

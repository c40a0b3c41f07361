// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package serve

import pb "github.com/distorch/distorch/proto/distorch/v1"

// adjacentStage returns the previous (by -1) or next (by 1) stage of the same pipeline, or nil at
// its ends.
func adjacentStage(p *pb.Plan, index, by int) *pb.Stage {
	at := index + by
	if at < 0 || at >= len(p.Stages) || p.Stages[at].Pipeline != p.Stages[index].Pipeline {
		return nil
	}
	return p.Stages[at]
}

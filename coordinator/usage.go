// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// NodeUsage asks a node's agent for its memory accounts and compute time. It returns nil for an
// agent that is too old to report them.
func (c *Coordinator) NodeUsage(ctx context.Context, n *pb.NodeRecord) (*pb.NodeUsage, error) {
	res, err := c.agents.Stats(ctx, n.GetAddress(), n.GetId(), &pb.StageStatsRequest{Usage: true})
	return res.GetUsage(), err
}

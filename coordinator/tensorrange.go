// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// FileTensorRange returns up to 32 MiB of a tensor of a file. Its errors are gRPC status errors.
func (c *Coordinator) FileTensorRange(ctx context.Context, req *pb.ReadTensorRequest) ([]byte, error) {
	st, err := c.reader.read(ctx)
	if err != nil {
		return nil, err
	}
	res, err := askHolders(ctx, st, req.GetModel(), req, func(ctx context.Context, address, node string, req *pb.ReadTensorRequest) (*pb.ReadTensorResponse, error) {
		res, err := c.headers.agents.ReadTensor(ctx, address, node, req)
		if err == nil && len(res.GetData()) > 0 && !res.GetKnowsRanges() {
			return nil, status.Error(codes.Unimplemented, "the agent has ignored the range")
		}
		return res, err
	})
	return res.GetData(), err
}

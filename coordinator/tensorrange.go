// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// FileTensorRange returns up to 32 MiB of a tensor of a file. Its errors are gRPC status errors.
func (c *Coordinator) FileTensorRange(ctx context.Context, req *pb.ReadTensorRequest) ([]byte, error) {
	st, err := c.reader.read(ctx)
	if err != nil {
		return nil, err
	}
	res, err := askHolders(ctx, st, req.GetModel(), req, c.headers.agents.ReadTensor)
	return res.GetData(), err
}

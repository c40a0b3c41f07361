// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"

	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/model/naming"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// maxOfferedNames limits the names of a request, as a guest child limits the files of a job.
const maxOfferedNames = 256

// ListOfferedFiles returns the model files of a node that the jobs of the client of OnBehalf may name. If there
// are names, it returns only those files, with their ids. Errors are *GuestError or gRPC's.
func (c *Coordinator) ListOfferedFiles(ctx context.Context, node string, names []string) ([]*pb.OfferedFile, error) {
	st, id, err := c.readWithNode(ctx, node)
	if err != nil {
		return nil, err
	}
	if len(names) > maxOfferedNames {
		return nil, toStatus(invalid("the request has %d names; the limit is %d", len(names), maxOfferedNames))
	}
	n := st.Nodes[id].Value
	if err := checkGuestService(n); err != nil {
		return nil, err
	}
	calls, cancel := context.WithTimeout(ctx, provideTimeout)
	defer cancel()
	req := &pb.ListOfferedFilesRequest{Client: clientOf(ctx), Names: names}
	res, err := callIfSet(calls, c.cfg.ListOfferedFiles, n.GetAddress(), n.GetId(), req)
	switch {
	case err != nil:
		return nil, describeUnreachable(n, err)
	case res.GetRefusal() == "":
		return res.GetFiles(), nil
	}
	refusal := &GuestError{Code: "not_allowed"}
	refusal.Message = plaintext.Truncate(naming.Printable(res.GetMessage()), maxErrorBytes, "…")
	if res.GetRefusal() == "no_comfyui" {
		refusal.Code = res.GetRefusal()
	}
	return nil, refusal
}

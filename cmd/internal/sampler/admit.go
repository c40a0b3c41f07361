// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package sampler

import (
	"context"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Admit returns the error with which the coordinator refuses a request, or nil. It begins a run
// and ends it without a forward.
func Admit(ctx context.Context, endpoint pb.EndpointClient, r Request) error {
	s, err := begin(ctx, endpoint, r, r.Model.Levels(r.Shift))
	if err != nil {
		return err
	}
	_, err = s.end(ctx)
	return err
}

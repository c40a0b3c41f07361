// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package serve

import (
	"context"

	"google.golang.org/grpc/status"
)

// Former is a session that a new one replaces.
type Former struct {
	End  func()
	Over <-chan struct{} // closed when another may begin
}

// Enter makes a session the only one of its stage or member. take tries that under the owner's
// lock. It returns the session that must end first, or nil on success, or an error.
func Enter(ctx context.Context, take func() (*Former, error)) error {
	for {
		old, err := take()
		if old == nil || err != nil {
			return err
		}
		old.End()
		select {
		case <-old.Over:
		case <-ctx.Done():
			return status.FromContextError(ctx.Err()).Err()
		}
	}
}

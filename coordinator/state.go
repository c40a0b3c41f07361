// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"errors"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/store"
)

// NoteHeader is the gRPC header that carries a warning together with a successful response.
const NoteHeader = "distorch-note"

// stateReader reads the cluster's state for API calls.
type stateReader struct {
	store *store.Store
	state *clusterstate.Follower
}

// read authorises the caller and returns the state by a linearizable read. Without a quorum it
// returns the last known state and adds a note to the response.
func (r *stateReader) read(ctx context.Context) (*store.State, error) {
	if err := requireOperatorOrClient(ctx); err != nil {
		return nil, toStatus(err)
	}
	st, err := r.store.ReadState(ctx)
	if _, lost := errors.AsType[*store.LostError](err); lost && r.state.Latest() != nil {
		_ = grpc.SetHeader(ctx, metadata.Pairs(NoteHeader, err.Error())) //nolint:errcheck // HTTPS has none
		return r.state.Latest(), nil
	}
	return st, toStatus(err)
}

// waitForState returns the newest state and a channel that is closed when there is a newer one. It
// waits for the first state.
func (r *stateReader) waitForState(ctx context.Context) (*store.State, <-chan struct{}, error) {
	st, newer, err := r.state.Wait(ctx)
	return st, newer, toStatus(err)
}

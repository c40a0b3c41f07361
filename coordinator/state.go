// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"errors"
	"sync/atomic"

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

	lastRead atomic.Pointer[store.State] // the newest result of read, or nil
}

// read authorises the caller and returns the state by a linearizable read. Without a quorum it
// returns the last known state and adds a note to the response.
func (r *stateReader) read(ctx context.Context) (*store.State, error) {
	if err := requireOperatorOrClient(ctx); err != nil {
		return nil, toStatus(err)
	}
	earlier := r.lastRead.Load()
	st, err := r.store.ReadState(ctx)
	for err == nil && !r.lastRead.CompareAndSwap(earlier, st) {
		if earlier = r.lastRead.Load(); earlier.Revision >= st.Revision {
			break // a concurrent read was newer
		}
	}
	if _, lost := errors.AsType[*store.LostError](err); lost && r.state.Latest() != nil {
		_ = grpc.SetHeader(ctx, metadata.Pairs(NoteHeader, err.Error())) //nolint:errcheck // HTTPS has none
		return r.state.Latest(), nil
	}
	return st, toStatus(err)
}

// latest returns the newest known state without a request to the store, or nil before the first one.
// The follower's watch can lag behind read. Lists use latest, so that they contain everything that an
// earlier response has shown.
func (r *stateReader) latest() *store.State {
	followed, read := r.state.Latest(), r.lastRead.Load()
	if followed == nil || read != nil && read.Revision > followed.Revision {
		return read
	}
	return followed
}

// waitForState returns the newest state and a channel that is closed when there is a newer one. It
// waits for the first state.
func (r *stateReader) waitForState(ctx context.Context) (*store.State, <-chan struct{}, error) {
	st, newer, err := r.state.Wait(ctx)
	return st, newer, toStatus(err)
}

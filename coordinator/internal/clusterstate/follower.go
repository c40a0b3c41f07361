// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package clusterstate

import (
	"context"
	"sync"
	"time"

	"github.com/distorch/distorch/store"
)

// Follower holds the newest state that was read from the store. It is safe for concurrent use.
type Follower struct {
	loaded chan struct{}

	mu    sync.Mutex
	state *store.State  // nil until the first Set
	newer chan struct{} // closed when state is replaced
}

// NewFollower returns a follower without a state.
func NewFollower() *Follower {
	return &Follower{loaded: make(chan struct{}), newer: make(chan struct{})}
}

// Set replaces the state. It calls the observers before any reader can see the new state.
func (f *Follower) Set(st *store.State, observers ...func(*store.State)) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, observe := range observers {
		observe(st)
	}
	if f.state == nil {
		close(f.loaded)
	}
	close(f.newer)
	f.state, f.newer = st, make(chan struct{})
}

// Loaded returns a channel that is closed by the first Set.
func (f *Follower) Loaded() <-chan struct{} { return f.loaded }

// Changed returns a channel that is closed by the next Set.
func (f *Follower) Changed() <-chan struct{} {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.newer
}

// Latest returns the newest state, or nil before the first Set.
func (f *Follower) Latest() *store.State {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.state
}

// Wait returns the newest state and a channel that is closed when it is replaced. It waits for the
// first state, and fails only if ctx ends.
func (f *Follower) Wait(ctx context.Context) (*store.State, <-chan struct{}, error) {
	select {
	case <-f.loaded:
	case <-ctx.Done():
		return nil, nil, context.Cause(ctx)
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.state, f.newer, nil
}

// Await waits until the newest state, which may be nil, meets a condition, or until the timeout.
func (f *Follower) Await(ctx context.Context, timeout time.Duration, has func(*store.State) bool) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	for changed := f.Changed(); !has(f.Latest()); changed = f.Changed() {
		select {
		case <-changed:
		case <-ctx.Done():
			return
		}
	}
}

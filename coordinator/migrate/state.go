// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package migrate

import (
	"context"
	"errors"
	"log/slog"
	"time"

	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/protocol"
	"github.com/distorch/distorch/internal/base/storageversion"
	"github.com/distorch/distorch/store"
)

const retryInterval = 10 * time.Second

// State migrates the cluster's state in etcd.
//
// Coordinators are upgraded one by one, and an older one may still write old forms. So the version rises only
// when no coordinator of an older protocol is registered, not even an absent one. Until then the records are
// converted at every attempt, which is safe because older coordinators can read the result.
type State struct {
	Store   *store.Store
	Self    string // this coordinator's id; its record may still be that of its previous release
	Release string
	Log     *slog.Logger
}

// Start makes the first attempt. It must return before this coordinator reads any other record.
//
// It fails only if the version is too new or unreadable, or if etcd does not answer. A full etcd must not stop
// the coordinator, because deleting records needs one. At worst, an unconverted plan is made again.
func (s State) Start(ctx context.Context) error {
	if r, err := s.Store.Storage().Read(ctx, storageversion.Current); err != nil || r.IsCurrent() {
		return err
	}
	older, err := s.attempt(ctx)
	_, isTooNew := errors.AsType[*storageversion.TooNewError](err)
	switch {
	case isTooNew || errors.Is(err, store.ErrUnavailable) || ctx.Err() != nil:
		return err
	case err != nil:
		s.Log.Warn("cannot migrate the cluster's state yet, and will retry", "error", err)
	case len(older) > 0:
		s.Log.Info("the cluster's state keeps its storage version until these coordinators are upgraded or removed", "coordinators", older)
	}
	return nil
}

// Run repeats the attempt until the state has the current version or ctx ends.
func (s State) Run(ctx context.Context) {
	for backoff.Sleep(ctx, retryInterval) {
		if older, err := s.attempt(ctx); err != nil {
			s.Log.Debug("cannot migrate the cluster's state", "error", err)
		} else if len(older) == 0 {
			return
		}
	}
}

// attempt converts the records, and raises the version unless it returns the names of older coordinators.
func (s State) attempt(ctx context.Context) (older []string, _ error) {
	place := s.Store.Storage()
	if r, err := place.Read(ctx, storageversion.Current); err != nil || r.IsCurrent() {
		return nil, err
	}
	all, err := store.List(ctx, s.Store, store.Coordinators())
	if err != nil {
		return nil, err
	}
	for _, e := range all.Entries {
		if e.Value.GetId() != s.Self && e.Value.GetProtocol() < protocol.Version {
			older = append(older, e.Value.GetName())
		}
	}
	if len(older) > 0 {
		return older, addPlanGraphs(ctx, s.Store)
	}
	place.Steps = map[int]storageversion.Step{2: func(ctx context.Context) error { return addPlanGraphs(ctx, s.Store) }}
	return nil, place.Migrate(ctx, storageversion.Current, s.Release)
}

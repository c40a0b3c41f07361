// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"context"
	"errors"
	"fmt"

	"github.com/distorch/distorch/agent/directory"
	"github.com/distorch/distorch/cmd/internal/advertise"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/ha"
	"github.com/distorch/distorch/cmd/internal/hostport"
	"github.com/distorch/distorch/internal/base/network"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// awaitStore connects an agent to etcd. It searches for the cluster meanwhile, because the
// coordinator may have moved while this machine was off.
func (a Agent) awaitStore(ctx context.Context, creds *identity.Credentials) (*store.Store, error) {
	open := func(ctx context.Context) (*store.Store, error) {
		cluster, err := a.Dir.Cluster()
		if err != nil {
			return nil, err
		}
		return store.Open(ctx, store.Config{
			Endpoints: directory.Endpoints(ctx, cluster.Etcd, directory.Resolve), Logger: a.Log,
			TLS: creds.ClientTLS(identity.ALPNControl, identity.Expect{Roles: []identity.Role{identity.RoleEtcd}}),
		})
	}
	return ha.AwaitStore(ctx, a.Log, func(ctx context.Context) (*store.Store, error) {
		var st *store.Store
		var err error
		lost := a.addressKeeper(creds, nil).FindDuring(ctx, func(ctx context.Context) bool {
			st, err = open(ctx)
			return err == nil || ctx.Err() == nil && !errors.Is(err, store.ErrUnavailable)
		})
		if lost != nil && errors.Is(err, store.ErrUnavailable) {
			err = fmt.Errorf("%w; %w", err, lost)
		}
		return st, err
	})
}

// addressKeeper keeps the cluster's addresses up to date, for the store and for the next start. st is nil
// before the agent has connected.
func (a Agent) addressKeeper(creds *identity.Credentials, st *store.Store) *directory.Keeper {
	_, err := a.Dir.CA()
	cfg := directory.Config{Credentials: creds, Dir: a.Dir, Beside: err == nil, Search: a.clusterSearch(), Every: a.LookEvery, Log: a.Log}
	if st != nil {
		cfg.Changed = st.Use
	}
	if st != nil && cfg.Search != nil {
		cfg.IsConnected = func(ctx context.Context) bool {
			_, err := store.Get(ctx, st, store.LinkKey(creds.Self().ID))
			return !errors.Is(err, store.ErrUnavailable)
		}
	}
	return directory.New(cfg)
}

// clusterSearch returns directory.Config.Search, which offers the address of --coordinator and the mDNS
// answers. It returns nil if there is neither. A cluster on loopback or in Kubernetes sends no multicast.
func (a Agent) clusterSearch() func(context.Context) []string {
	cluster, err := a.Dir.Cluster()
	if err != nil || a.Config.Kubernetes.Join {
		return nil
	}
	var given []string
	if at := a.Config.Client.Coordinator; at != config.Default().Client.Coordinator {
		given = []string{at}
	}
	isLocal := hostport.AllLocal(cluster.Coordinators)
	if isLocal && given == nil {
		return nil
	}
	return func(ctx context.Context) []string {
		if isLocal || a.Config.Coordinator.NoMDNS || network.From(ctx) != nil {
			return given
		}
		found, err := advertise.Search(ctx, cluster.ID)
		if err != nil {
			a.Log.Debug("cannot search by mDNS", "error", err)
		}
		return hostport.Union(given, found)
	}
}

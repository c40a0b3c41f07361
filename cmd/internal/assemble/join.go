// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"context"
	"errors"
	"strings"
	"time"

	"github.com/distorch/distorch/agent/directory"
	"github.com/distorch/distorch/cmd/internal/hostport"
	"github.com/distorch/distorch/cmd/internal/machine"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// JoinCluster gets this machine a node's identity with a token, unless it already has one in the
// same cluster.
func JoinCluster(ctx context.Context, dir identity.Dir, token, name string) error {
	if name == "" {
		var err error
		if name, err = machine.NodeName(); err != nil {
			return err
		}
	}
	t, err := identity.ParseToken(token)
	if err != nil {
		return err
	}
	if creds, err := dir.Load(identity.SlotNode); err == nil && creds.Self().Cluster == t.Cluster && creds.Self().Name == name {
		return updateAddresses(ctx, dir, creds, t.Addresses) // joined before; the token may be used up
	}
	_, err = identity.Join(ctx, dir, identity.SlotNode, t, name)
	return machine.ExplainFullDisk(dir, err)
}

// JoinAgain uses a new token to reclaim the name of a node that was removed, or that the
// coordinator has forgotten after a restore.
func JoinAgain(ctx context.Context, dir identity.Dir, token string) error {
	t, err := identity.ParseToken(token)
	if err != nil {
		return err
	}
	creds, err := dir.Load(identity.SlotNode)
	if err != nil {
		return err
	}
	_, err = identity.Join(ctx, dir, identity.SlotNode, t, creds.Self().Name)
	return machine.ExplainFullDisk(dir, err)
}

// updateAddresses updates the cluster's saved addresses from those of a token.
func updateAddresses(ctx context.Context, dir identity.Dir, creds *identity.Credentials, addresses []string) error {
	known, err := dir.Cluster()
	if err != nil {
		return err
	}
	told, err := directory.Ask(ctx, creds, hostport.Union(addresses, known.Coordinators))
	if err != nil {
		// No coordinator answers yet. Assume that etcd has kept its port, on the machine that the token names.
		told = identity.Cluster{Coordinators: known.Coordinators, Etcd: known.Etcd}
		for _, host := range hostport.Hosts(addresses) {
			for _, url := range known.Etcd {
				told.Etcd = hostport.Union(told.Etcd, hostport.URLs([]string{hostport.WithHost(host, strings.TrimPrefix(url, "https://"))}))
			}
		}
		told.Coordinators = hostport.Union(told.Coordinators, addresses)
	}
	return dir.SaveCluster(directory.Renew(known, told))
}

// LocalAgent gives the machine that holds the CA a node's identity of its own
// and reserves its name.
func LocalAgent(ctx context.Context, dir identity.Dir, name string, now time.Time) error {
	ca, err := dir.CA()
	if err != nil {
		return err
	}
	if name == "" {
		if name, err = machine.NodeName(); err != nil {
			return err
		}
	}
	creds, err := dir.Ensure(ca, identity.SlotNode, identity.Subject{Role: identity.RoleAgent, Name: name}, now)
	if err != nil {
		return err
	}
	cluster, err := dir.Cluster()
	if err != nil {
		return err
	}
	admin, err := dir.Load(identity.SlotCoordinator)
	if err != nil {
		return err
	}
	st, err := store.Open(ctx, store.Config{
		Endpoints: cluster.Etcd,
		TLS:       admin.ClientTLS(identity.ALPNControl, identity.Expect{Roles: []identity.Role{identity.RoleEtcd}}),
	})
	if err != nil {
		return err
	}
	return errors.Join(st.ClaimName(ctx, name, creds.Self().KeyHash), st.Close())
}

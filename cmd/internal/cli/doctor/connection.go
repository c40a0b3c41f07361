// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package doctor

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/distorch/distorch/agent/diagnose"
	"github.com/distorch/distorch/agent/examine"
	"github.com/distorch/distorch/cmd/internal/assemble"
	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/internal/base/network"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/address"
	"github.com/distorch/distorch/transport/identity"
)

// isAgentLocked reports whether an agent's process holds the data directory. An agent that waits for
// its coordinator has no open port yet.
func isAgentLocked(dir identity.Dir) bool {
	file := filepath.Join(dir.Path(), "agent.lock")
	if _, err := os.Stat(file); err != nil { // Lock would create it
		return false
	}
	lock, err := store.Lock(file)
	if err == nil {
		_ = lock.Close() // nothing was written
	}
	return errors.Is(err, store.ErrInUse)
}

// isOnNetwork reports whether a host:port is known and not on loopback.
func isOnNetwork(addr string) bool {
	host, _, err := net.SplitHostPort(addr)
	return err == nil && !address.Local(host)
}

// lostAddress returns the agent's address if this machine no longer has it, and otherwise "".
func lostAddress(here assemble.Here) string {
	machine, err := address.This()
	if err != nil {
		return ""
	}
	for _, text := range here.Addresses {
		if a, err := netip.ParseAddrPort(text); err == nil && isOnNetwork(text) && !slices.Contains(machine.Numbers(), a.Addr()) {
			return text
		}
	}
	return ""
}

func coordinatorPeer(addr string) diagnose.Peer {
	return diagnose.Peer{Name: "the coordinator's machine", Address: strings.TrimPrefix(addr, "https://")}
}

// probeCoordinators tests which of the cluster's coordinators this machine can reach.
func probeCoordinators(ctx context.Context, creds *identity.Credentials, dir identity.Dir) []diagnose.Peer {
	cluster, err := dir.Cluster()
	if err != nil {
		return nil
	}
	return examine.Dial(ctx, examine.Config{Peers: cmdutil.Map(cluster.Coordinators, coordinatorPeer), Dial: func(ctx context.Context, p diagnose.Peer) error {
		conn, err := creds.Dial(ctx, p.Address, identity.ALPNControl, identity.Expect{Roles: []identity.Role{identity.RoleCoordinator}})
		if err != nil {
			return err
		}
		return conn.Close()
	}})
}

// checkCoordinators tests both ports that an agent needs on a coordinator's machine.
func checkCoordinators(ctx context.Context, creds *identity.Credentials, dir identity.Dir) []diagnose.Finding {
	cluster, err := dir.Cluster()
	if err != nil {
		return nil
	}
	coordinators := probeCoordinators(ctx, creds, dir)
	stores := examine.Dial(ctx, examine.Config{Peers: cmdutil.Map(cluster.Etcd, coordinatorPeer), Dial: func(ctx context.Context, p diagnose.Peer) error {
		return probePort(ctx, p.Address)
	}})
	return diagnose.CoordinatorPorts(creds.Self().Name, coordinators, stores)
}

// probePort opens and closes a TCP connection.
func probePort(ctx context.Context, addr string) error {
	conn, err := network.Dialer{}.DialContext(ctx, "tcp", addr)
	if err != nil {
		return err
	}
	return conn.Close()
}

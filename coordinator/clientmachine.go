// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"errors"
	"net"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/coordinator/reconcile"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// SetClientMachine records which nodes run on the machine of the calling client. No nodes means that its machine has
// no agent. The record affects later plans, and moves no running deployment. Errors are gRPC's.
func (c *Coordinator) SetClientMachine(ctx context.Context, nodes []string) error {
	client, isClient := Client(ctx)
	if !isClient {
		return toStatus(invalid("only a client can report its machine; use a token from `distorch token create --client NAME`"))
	}
	st, err := c.read(ctx)
	if err != nil {
		return err
	}
	m := &pb.ClientMachine{}
	for _, name := range slices.Compact(slices.Sorted(slices.Values(nodes))) {
		node, err := findNode(st, name)
		if err != nil {
			return toStatus(err)
		}
		m.Nodes, m.HasCoordinator = append(m.Nodes, node.GetName()), m.HasCoordinator || c.isOnThisMachine(node)
	}
	if before := st.ClientMachines[client].Value; before != nil && proto.Equal(before, m) {
		return nil
	}
	_, err = store.Put(ctx, c.cfg.Store, store.ClientMachineKey(client), m)
	return toStatus(err)
}

// isOnThisMachine reports whether a node's agent runs in this process, or at one of this coordinator's hosts.
func (c *Coordinator) isOnThisMachine(node *pb.NodeRecord) bool {
	hostOf := func(address string) string {
		host, _, _ := net.SplitHostPort(address) //nolint:errcheck // a malformed address has no host
		return host
	}
	host := hostOf(node.GetAddress())
	return node.GetId() == c.cfg.Beside || host != "" && slices.ContainsFunc(c.cfg.Addresses(), func(own string) bool { return hostOf(own) == host })
}

// forgetClientMachine removes the record of a client whose token is revoked.
func (c *Coordinator) forgetClientMachine(ctx context.Context, client string) error {
	e, err := store.Get(ctx, c.cfg.Store, store.ClientMachineKey(client))
	if err == nil {
		err = store.Delete(ctx, c.cfg.Store, store.ClientMachineKey(client), e.Revision)
	}
	if errors.Is(err, store.ErrNotFound) {
		return nil
	}
	return err
}

// clientMachine returns the machine of a client's ComfyUI, or nil if it has reported none. Operators have no machine,
// so the empty name means the client that reported last.
func clientMachine(st *store.State, client string) *reconcile.ClientMachine {
	found := st.ClientMachines[client]
	if client == "" {
		for _, e := range st.ClientMachines {
			if e.Revision > found.Revision {
				found = e
			}
		}
	}
	if found.Value == nil {
		return nil
	}
	return &reconcile.ClientMachine{Nodes: found.Value.GetNodes(), HasCoordinator: found.Value.GetHasCoordinator()}
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"cmp"
	"context"
	"net"
	"slices"

	"github.com/distorch/distorch/cmd/internal/advertise"
	"github.com/distorch/distorch/cmd/internal/machine"
	"github.com/distorch/distorch/cmd/internal/pairing"
	"github.com/distorch/distorch/coordinator"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// newPairingService connects pairing to the coordinator's port, its tokens and mDNS.
func (c Coordinator) newPairingService(p parts) *pairing.Service {
	host, err := machine.NodeName()
	if err != nil {
		host = coordinatorName
	}
	name := cmp.Or(c.Config.Agent.Name, host)
	addresses := func() []string { return c.addresses(p.node) }
	return &pairing.Service{
		Name: name, Addresses: addresses, Listen: p.node.ListenForPairing, CreateToken: p.co.CreateToken, Log: c.Log,
		RemovePrevious: func(ctx context.Context, name, host string) error { return removePrevious(ctx, p.co, name, host) },
		Announce: func(ctx context.Context) {
			advertise.Announcer{Config: c.Config, Log: c.Log}.AnnounceInvitation(ctx, p.own().ID, name, addresses)
		},
	}
}

// removePrevious removes an absent node that had the name and the IP address of a PC that is being paired. The name
// alone could be that of another PC which is switched off.
func removePrevious(ctx context.Context, co *coordinator.Coordinator, name, host string) error {
	nodes, err := co.ListNodes(ctx, &pb.ListNodesRequest{})
	if err != nil {
		return err
	}
	isPrevious := func(n *pb.AbsentNode) bool {
		lastHost, _, err := net.SplitHostPort(n.GetAddress())
		return err == nil && lastHost == host && n.GetName() == name && !n.GetMeasuring()
	}
	if !slices.ContainsFunc(nodes.GetAbsent(), isPrevious) {
		return nil
	}
	_, err = co.RemoveNode(ctx, &pb.RemoveNodeRequest{Name: name})
	return err
}

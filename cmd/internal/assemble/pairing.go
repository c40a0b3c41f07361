// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"cmp"
	"context"

	"github.com/distorch/distorch/cmd/internal/advertise"
	"github.com/distorch/distorch/cmd/internal/machine"
	"github.com/distorch/distorch/cmd/internal/pairing"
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
		Announce: func(ctx context.Context) {
			advertise.Announcer{Config: c.Config, Log: c.Log}.AnnounceInvitation(ctx, p.own().ID, name, addresses)
		},
	}
}

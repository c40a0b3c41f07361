// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package advertise

import (
	"context"
	"fmt"
	"net/netip"
	"strings"

	"github.com/distorch/distorch/transport/mdns"
)

const (
	// invitationKind is the DNS-SD service type of a coordinator that accepts pairing.
	invitationKind    = "_distorch-pair._tcp"
	invitationVersion = "txtvers=1"
)

// AnnounceInvitation is like Run, but announces that the PC with a name accepts pairing.
func (c Announcer) AnnounceInvitation(ctx context.Context, cluster, name string, addresses func() []string) {
	c.announce(ctx, addresses, func(at netip.AddrPort) mdns.Service {
		return mdns.Service{
			Instance: "distorch-pair-" + cluster, Kind: invitationKind, Address: at,
			Text: []string{invitationVersion, fmt.Sprintf("host=%.250s", name)}, // an entry has at most 255 bytes
		}
	})
}

// SearchInvitations returns the names of the PCs that announce an invitation, by address. The names are
// neither authenticated nor validated.
func SearchInvitations(ctx context.Context) (map[netip.AddrPort]string, error) {
	services, err := mdns.Browse(ctx, invitationKind, invitationVersion)
	names := map[netip.AddrPort]string{}
	for _, s := range services {
		for _, entry := range s.Text {
			if name, ok := strings.CutPrefix(entry, "host="); ok {
				names[s.Address] = name
			}
		}
	}
	return names, err
}

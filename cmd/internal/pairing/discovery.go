// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pairing

import (
	"cmp"
	"context"
	"net/netip"
	"slices"

	"github.com/distorch/distorch/cmd/internal/advertise"
	"github.com/distorch/distorch/transport/identity"
)

// Inviter is a PC that claims to have an open invitation. The claim is not authenticated.
type Inviter struct {
	Name    string // the start of a valid node name, or else the IP address
	Address string // ip:port
}

// Discover searches the local networks by mDNS for 1 s, and returns the inviting PCs sorted by name. It
// connects to none of them, so it uses no attempt.
func Discover(ctx context.Context) ([]Inviter, error) {
	names, err := advertise.SearchInvitations(ctx)
	return listInviters(names), err
}

func listInviters(names map[netip.AddrPort]string) (inviters []Inviter) {
	for at, name := range names {
		if identity.ValidName(name) != nil {
			name = at.Addr().String()
		}
		inviters = append(inviters, Inviter{Name: shortenName(name), Address: at.String()})
	}
	slices.SortFunc(inviters, func(a, b Inviter) int { return cmp.Or(cmp.Compare(a.Name, b.Name), cmp.Compare(a.Address, b.Address)) })
	return inviters
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package advertise

import (
	"cmp"
	"context"
	"net/netip"
	"path/filepath"
	"strings"

	"github.com/distorch/distorch/transport/address"
)

// outsideAddress selects the default route. It is reserved for documentation (RFC 5737), and nothing is sent to it.
const outsideAddress = "192.0.2.1:9"

// ChooseAddress returns an address setting for a coordinator on a home network, or "" if the machine has
// never had such a network. With keepsLast, the last setting stays for as long as the coordinator can follow it.
func ChooseAddress(ctx context.Context, dataDir string, keepsLast bool) string {
	last := loadLocation(filepath.Join(dataDir, CoordinatorFile))
	m, err := address.This()
	if err != nil {
		return last.Setting
	}
	route, _ := address.Toward(ctx, outsideAddress) //nolint:errcheck // empty without a default route
	return last.chooseAddress(ctx, m, parseIP(cmp.Or(route.Hosts...)), keepsLast)
}

// chooseAddress prefers the interface with the default route, and then a physical one. It never chooses a
// public address or a VPN, because those need the user's consent.
func (l location) chooseAddress(ctx context.Context, m address.Machine, routed netip.Addr, keepsLast bool) string {
	if keepsLast && l.Setting != "" {
		if _, err := l.resolve(ctx, m, l.Setting); err == nil {
			return l.Setting
		}
	}
	best, bestRank := l.Setting, 0
	for _, i := range m.Interfaces {
		isBridged := strings.HasPrefix(strings.ToLower(i.Name), "veth") // Hyper-V's switch, or a network namespace
		for _, ip := range i.Numbers {
			rank := 0
			switch {
			case !ip.Is4() || !ip.IsPrivate() || i.Virtual && !isBridged:
			case ip == routed:
				rank = 3
			case keepsLast && l.Setting != "": // a host-only adapter must not replace a network that is down
			case !i.Virtual:
				rank = 2
			default:
				rank = 1
			}
			if rank > bestRank {
				best, bestRank = ip.String(), rank
			}
		}
	}
	return best
}

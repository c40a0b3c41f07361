// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pairing

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"net/netip"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/distorch/distorch/cmd/internal/advertise"
	"github.com/distorch/distorch/transport/identity"
)

// DefaultPort is the port of a typed address that has none.
const DefaultPort = "7801"

var hostPattern = regexp.MustCompile(`^[\w.:%-]{1,253}$`)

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

// ParseAddress returns host:port for a typed host name or IP address with an optional port, or ErrAddress.
func ParseAddress(text string) (string, error) {
	text = strings.TrimSpace(text)
	host, port, err := net.SplitHostPort(text)
	if err != nil {
		host, port = strings.Trim(text, "[]"), DefaultPort
	}
	_, ipErr := netip.ParseAddr(host)
	isHost := hostPattern.MatchString(host) && (ipErr == nil || !strings.ContainsAny(host, ":%"))
	if n, err := strconv.ParseUint(port, 10, 16); err != nil || n == 0 || !isHost {
		return "", fmt.Errorf("%.80q is not an address; %w", text, ErrAddress)
	}
	return net.JoinHostPort(host, port), nil
}

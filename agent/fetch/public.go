// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package fetch

import (
	"context"
	"errors"
	"net/http"
	"net/netip"
	"slices"
	"syscall"
)

// Scope limits the hosts that Open contacts, including the targets of redirects.
type Scope int

const (
	// PublicHosts is for an address that another machine has chosen. It prevents server-side request forgery.
	PublicHosts Scope = iota
	// AllHosts is for an address that the program or its operator has chosen.
	AllHosts
)

// ErrPrivateHost is the cause of an error for a host outside PublicHosts.
var ErrPrivateHost = errors.New("the host has a private, loopback or link-local address")

// sharedAddresses are those of RFC 6598, which VPNs such as Tailscale use.
var sharedAddresses = netip.MustParsePrefix("100.64.0.0/10")

func isPrivate(ip netip.Addr) bool {
	ip = ip.Unmap()
	return !ip.IsGlobalUnicast() || ip.IsPrivate() || sharedAddresses.Contains(ip)
}

// publicTransport sends requests only to public hosts. A proxy may have any address.
type publicTransport struct {
	base   *http.Transport
	lookUp func(ctx context.Context, network, host string) ([]netip.Addr, error)
}

func (t publicTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	proxy, err := t.base.Proxy(r)
	if err != nil {
		return nil, err
	}
	if proxy != nil {
		// Behind a proxy, this machine may be unable to resolve public names. The proxy then decides.
		if addresses, err := t.lookUp(r.Context(), "ip", r.URL.Hostname()); err == nil && slices.ContainsFunc(addresses, isPrivate) {
			return nil, ErrPrivateHost
		}
		return t.base.RoundTrip(r)
	}
	direct, dialer := t.base.Clone(), newDialer()
	dialer.Control = refusePrivateAddress
	direct.DialContext = dialer.DialContext
	return direct.RoundTrip(r)
}

// refusePrivateAddress checks the address that a socket is about to connect to, so DNS rebinding cannot evade it.
func refusePrivateAddress(_, address string, _ syscall.RawConn) error {
	if target, err := netip.ParseAddrPort(address); err != nil || isPrivate(target.Addr()) {
		return ErrPrivateHost
	}
	return nil
}

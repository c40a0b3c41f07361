// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package hostport manipulates lists of host:port addresses.
//
// The packages under cmd/internal import it. It does no I/O.
package hostport

import (
	"net"
	"net/netip"
	"slices"
	"strings"

	"github.com/distorch/distorch/transport/address"
)

// Union returns the elements of a and then of b, each once.
func Union(a, b []string) []string {
	var out []string
	for _, s := range slices.Concat(a, b) {
		if !slices.Contains(out, s) {
			out = append(out, s)
		}
	}
	return out
}

// Host returns the host of an address, or "" if the address is malformed.
func Host(hostPort string) string {
	host, _, err := net.SplitHostPort(hostPort)
	if err != nil {
		return ""
	}
	return host
}

// Hosts returns the distinct hosts of the addresses.
func Hosts(addresses []string) []string {
	var out []string
	for _, a := range addresses {
		if h := Host(a); h != "" {
			out = Union(out, []string{h})
		}
	}
	return out
}

// WithHost returns hostPort with its host replaced.
func WithHost(host, hostPort string) string {
	_, port, err := net.SplitHostPort(hostPort)
	if err != nil {
		return hostPort // the configuration rejects such an address
	}
	return net.JoinHostPort(host, port)
}

// WithPort returns the hosts of the addresses, each with the port of hostPort.
func WithPort(addresses []string, hostPort string) []string {
	var out []string
	for _, h := range Hosts(addresses) {
		out = append(out, WithHost(h, hostPort))
	}
	return out
}

// Loopback returns the address at which this machine reaches one of its own listeners.
func Loopback(listening string) string {
	if !IsUnspecified(Host(listening)) {
		return listening
	}
	return WithHost("127.0.0.1", listening)
}

// IsUnspecified reports whether host stands for every address of this machine.
func IsUnspecified(host string) bool {
	n, err := netip.ParseAddr(host)
	return host == "" || err == nil && n.IsUnspecified()
}

// AllLocal reports whether only this machine can reach the addresses.
func AllLocal(addresses []string) bool {
	return !slices.ContainsFunc(Hosts(addresses), func(h string) bool { return !address.Local(h) })
}

// URLs returns the HTTPS URLs of the addresses.
func URLs(addresses []string) []string {
	var urls []string
	for _, a := range addresses {
		urls = append(urls, "https://"+a)
	}
	return urls
}

// FromURLs returns the addresses of HTTPS URLs.
func FromURLs(urls []string) []string {
	var out []string
	for _, u := range urls {
		out = append(out, strings.TrimPrefix(u, "https://"))
	}
	return out
}

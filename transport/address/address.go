// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package address determines the address that this machine advertises to others. It uses an IP address, host
// name or network interface that the user gives, or the route to another machine.
//
// The commands, the agent and transport/node import it. It sends nothing itself and queries only the system's
// resolver.
package address

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"strings"
)

// maxHosts limits the advertised IP addresses, because a machine with containers has dozens.
const maxHosts = 4

// Place has the hosts on which this machine listens and is reached.
type Place struct {
	// Listen is the host to listen on. It is the requested IP address, or the wildcard address for a name or an
	// interface, whose IP addresses can change.
	Listen string
	// Hosts are the hosts that peers may dial, most likely first: IP addresses, then names. It is empty if the
	// machine listens only on loopback.
	Hosts []string
}

// Interface is a network interface that is up. Numbers are its IP addresses.
type Interface struct {
	Name    string
	Virtual bool // of containers, virtual machines and VPNs
	Numbers []netip.Addr
	Subnets []netip.Prefix
}

// Machine describes a machine's network configuration.
type Machine struct {
	Name       string // the host name
	Interfaces []Interface
	// Lookup resolves a name.
	Lookup func(ctx context.Context, name string) ([]netip.Addr, error)
}

// This returns the machine that the process runs on.
func This() (Machine, error) {
	m := Machine{Lookup: func(ctx context.Context, name string) ([]netip.Addr, error) {
		return net.DefaultResolver.LookupNetIP(ctx, "ip", name)
	}}
	if name, err := os.Hostname(); err == nil {
		m.Name = name
	}
	all, err := net.Interfaces()
	if err != nil {
		return m, fmt.Errorf("list this machine's network interfaces: %w", err)
	}
	for _, i := range all {
		if i.Flags&net.FlagUp == 0 {
			continue
		}
		addrs, err := i.Addrs()
		if err != nil {
			continue // it was removed meanwhile
		}
		one := Interface{Name: i.Name, Virtual: isVirtual(i.Name) || i.Flags&net.FlagPointToPoint != 0}
		for _, a := range addrs {
			if p, err := netip.ParsePrefix(a.String()); err == nil {
				one.Numbers, one.Subnets = append(one.Numbers, p.Addr().Unmap()), append(one.Subnets, p.Masked())
			}
		}
		m.Interfaces = append(m.Interfaces, one)
	}
	return m, nil
}

// isVirtual reports whether an interface's name is typical of containers, virtual machines or a VPN.
func isVirtual(name string) bool {
	return slices.ContainsFunc([]string{
		"docker", "br-", "veth", "virbr", "vmnet", "vmware", "vboxnet", "virtualbox", "cni", "flannel", "podman", "lxc",
		"tun", "tap", "utun", "wg", "tailscale", "zt", "zerotier", "nordlynx", "openvpn",
	}, func(prefix string) bool { return strings.HasPrefix(strings.ToLower(name), prefix) })
}

// Numbers returns the IP addresses that other machines may dial: IPv4 first, and virtual interfaces last.
func (m Machine) Numbers() []netip.Addr {
	var out []netip.Addr
	for _, virtual := range []bool{false, true} {
		for _, four := range []bool{true, false} {
			for _, i := range m.Interfaces {
				for _, a := range i.Numbers {
					if i.Virtual == virtual && a.Is4() == four && isRoutable(a) {
						out = append(out, a)
					}
				}
			}
		}
	}
	return out
}

// isRoutable reports whether an IP address identifies this machine to other machines too.
func isRoutable(a netip.Addr) bool {
	return !a.IsLoopback() && !a.IsLinkLocalUnicast() && !a.IsUnspecified()
}

// hasIP reports whether an IP address belongs to the machine.
func (m Machine) hasIP(a netip.Addr) bool {
	return a.IsLoopback() || slices.ContainsFunc(m.Interfaces, func(i Interface) bool { return slices.Contains(i.Numbers, a.WithZone("")) })
}

// String lists the IP addresses with their interfaces, for messages.
func (m Machine) String() string {
	var out []string
	for _, n := range m.Numbers() {
		for _, i := range m.Interfaces {
			if slices.Contains(i.Numbers, n) && len(out) < maxHosts {
				out = append(out, fmt.Sprintf("%s (%s)", n, i.Name))
				break
			}
		}
	}
	if len(out) == 0 {
		return "no address but loopback"
	}
	return strings.Join(out, ", ")
}

// NotHereError reports an address that this machine does not have.
type NotHereError struct {
	Asked   string // as it was given
	Is      string // the IP address that a name resolves to; may be empty
	Machine Machine
}

func (e *NotHereError) Error() string {
	is := "is not an address, host name or network interface of this machine"
	if e.Is != "" {
		is = "is " + e.Is + ", which is not this machine"
	}
	return fmt.Sprintf("%s %s; it has %s", e.Asked, is, e.Machine)
}

// Find returns the Place for an IP address, host name or interface name that the user gave.
func (m Machine) Find(ctx context.Context, text string) (Place, error) {
	text = strings.TrimSpace(text)
	if number, err := netip.ParseAddr(strings.Trim(text, "[]")); err == nil {
		return m.findByIP(number.Unmap())
	}
	for _, i := range m.Interfaces {
		if i.Name != text {
			continue
		}
		numbers := Machine{Interfaces: []Interface{i}}.Numbers()
		if len(numbers) == 0 && slices.ContainsFunc(i.Numbers, netip.Addr.IsLoopback) {
			return Place{Listen: "127.0.0.1"}, nil
		}
		if len(numbers) == 0 {
			return Place{}, fmt.Errorf("network interface %s has no address that other machines can reach; this machine has %s", text, m)
		}
		return m.newPlace(wildcardHost(numbers), numbers), nil
	}
	return m.findByName(ctx, text)
}

func (m Machine) findByIP(n netip.Addr) (Place, error) {
	switch {
	case n.IsUnspecified():
		return Place{}, fmt.Errorf("%s stands for all addresses of this machine; give the one that other machines can reach: it has %s", n, m)
	case !m.hasIP(n):
		return Place{}, &NotHereError{Asked: n.String(), Machine: m}
	case n.IsLoopback():
		return Place{Listen: n.String()}, nil
	}
	return m.newPlace(n.String(), []netip.Addr{n}), nil
}

// findByName returns the Place for a host name. A machine's own name often resolves to loopback locally (/etc/hosts has
// 127.0.1.1), and to the right address on other machines.
func (m Machine) findByName(ctx context.Context, name string) (Place, error) {
	numbers, err := m.Lookup(ctx, name)
	var here, elsewhere []netip.Addr
	for _, n := range numbers {
		n = n.Unmap()
		switch {
		case n.IsLoopback():
		case m.hasIP(n):
			here = append(here, n)
		default:
			elsewhere = append(elsewhere, n)
		}
	}
	own := strings.EqualFold(firstLabel(name), firstLabel(m.Name))
	switch {
	case name == "localhost":
		return Place{Listen: "127.0.0.1"}, nil
	case len(here) > 0:
	case own || err == nil && len(numbers) > 0 && len(elsewhere) == 0:
		here = m.Numbers()
	case len(elsewhere) > 0:
		return Place{}, &NotHereError{Asked: name, Is: elsewhere[0].String(), Machine: m}
	default:
		return Place{}, &NotHereError{Asked: name, Machine: m}
	}
	if len(here) == 0 {
		return Place{}, fmt.Errorf("%s: this machine has no address that other machines can reach", name)
	}
	p := m.newPlace(wildcardHost(here), here)
	p.Hosts = append(slices.DeleteFunc(p.Hosts, func(h string) bool { return strings.EqualFold(h, name) }), name)
	return p, nil
}

// wildcardHost returns the host that listens on all interfaces. It uses IPv6 only if an address needs it, because IPv6 may
// be disabled.
func wildcardHost(numbers []netip.Addr) string {
	if slices.ContainsFunc(numbers, netip.Addr.Is6) {
		return "::"
	}
	return "0.0.0.0"
}

// newPlace returns a Place with the IP addresses and the host name. A name that resolves stays valid when the addresses
// change.
func (m Machine) newPlace(listen string, numbers []netip.Addr) Place {
	p := Place{Listen: listen}
	for _, n := range numbers[:min(len(numbers), maxHosts)] {
		p.Hosts = append(p.Hosts, n.String())
	}
	if name := strings.TrimSuffix(m.Name, "."); isDNSName(name) && firstLabel(name) != "localhost" {
		p.Hosts = append(p.Hosts, name)
	}
	return p
}

func firstLabel(name string) string { return strings.Split(name, ".")[0] }

// isDNSName reports whether a host name is a syntactically valid DNS name.
func isDNSName(name string) bool {
	ok := name != "" && len(name) <= 253
	for _, c := range []byte(name) {
		ok = ok && ('a' <= c && c <= 'z' || 'A' <= c && c <= 'Z' || '0' <= c && c <= '9' || c == '.' || c == '-')
	}
	_, err := netip.ParseAddr(name)
	return ok && err != nil
}

// Local reports whether a host is a loopback address or localhost.
func Local(host string) bool {
	n, err := netip.ParseAddr(host)
	return host == "localhost" || err == nil && n.IsLoopback()
}

// Toward returns the Place with the source address of the route to the first routable host:port. It sends nothing,
// because connecting a UDP socket only consults the routing table.
func Toward(ctx context.Context, remote ...string) (Place, error) {
	errs := []error{errors.New("no route to another machine is known")}
	for _, r := range remote {
		var d net.Dialer
		c, err := d.DialContext(ctx, "udp", r)
		if err != nil {
			errs = append(errs, err)
			continue
		}
		a, err := netip.ParseAddrPort(c.LocalAddr().String())
		if err = errors.Join(err, c.Close()); err != nil {
			errs = append(errs, err)
			continue
		}
		n := a.Addr().Unmap().WithZone("")
		if n.IsLoopback() {
			return Place{Listen: n.String()}, nil
		}
		return Place{Listen: wildcardHost([]netip.Addr{n}), Hosts: []string{n.String()}}, nil
	}
	return Place{}, errors.Join(errs...)
}

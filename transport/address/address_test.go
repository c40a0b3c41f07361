// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package address

import (
	"context"
	"errors"
	"net/netip"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

// anna has a cable, wireless, containers, and a name that its own /etc/hosts
// gives to loopback.
func anna() Machine {
	numbers := func(all ...string) (out []netip.Addr) {
		for _, a := range all {
			out = append(out, netip.MustParseAddr(a))
		}
		return out
	}
	return Machine{
		Name: "anna",
		Interfaces: []Interface{
			{Name: "lo", Numbers: numbers("127.0.0.1", "::1")},
			{Name: "docker0", Virtual: true, Numbers: numbers("172.17.0.1")},
			{Name: "eth0", Numbers: numbers("192.168.1.10", "fe80::1", "fd77::10")},
			{Name: "wlan0", Numbers: numbers("192.168.1.30")},
			{Name: "tun0"},
		},
		Lookup: func(_ context.Context, name string) ([]netip.Addr, error) {
			known := map[string][]netip.Addr{
				"anna": numbers("127.0.1.1"), "studio.lan": numbers("192.168.1.10"), "alias": numbers("127.0.0.1"),
				"bert.lan": numbers("192.168.1.11"), "both.lan": numbers("192.168.1.11", "192.168.1.30"),
			}
			if known[name] == nil {
				return nil, errors.New("no such host")
			}
			return known[name], nil
		},
	}
}

func TestFind(t *testing.T) {
	for _, c := range []struct {
		text string
		want Place
	}{
		{"192.168.1.10", Place{Listen: "192.168.1.10", Hosts: []string{"192.168.1.10", "anna"}}},
		{" ::ffff:192.168.1.10 ", Place{Listen: "192.168.1.10", Hosts: []string{"192.168.1.10", "anna"}}},
		{"[fd77::10]", Place{Listen: "fd77::10", Hosts: []string{"fd77::10", "anna"}}},
		{"eth0", Place{Listen: "::", Hosts: []string{"192.168.1.10", "fd77::10", "anna"}}},
		{"wlan0", Place{Listen: "0.0.0.0", Hosts: []string{"192.168.1.30", "anna"}}},
		{"studio.lan", Place{Listen: "0.0.0.0", Hosts: []string{"192.168.1.10", "anna", "studio.lan"}}},
		{"both.lan", Place{Listen: "0.0.0.0", Hosts: []string{"192.168.1.30", "anna", "both.lan"}}},
		// Its own name is loopback here, and its numbers elsewhere: those of containers last.
		{"anna", Place{Listen: "::", Hosts: []string{"192.168.1.10", "192.168.1.30", "fd77::10", "172.17.0.1", "anna"}}},
		{"anna.local", Place{Listen: "::", Hosts: []string{"192.168.1.10", "192.168.1.30", "fd77::10", "172.17.0.1", "anna", "anna.local"}}},
		{"127.0.0.1", Place{Listen: "127.0.0.1"}},
		{"localhost", Place{Listen: "127.0.0.1"}},
		{"lo", Place{Listen: "127.0.0.1"}},
	} {
		got, err := anna().Find(t.Context(), c.text)
		if err != nil {
			t.Errorf("%s: %v", c.text, err)
		}
		if diff := cmp.Diff(c.want, got); diff != "" {
			t.Errorf("%s (-want +got):\n%s", c.text, diff)
		}
	}
}

// What is not this machine's is refused with what it has.
func TestFindRefuses(t *testing.T) {
	for text, want := range map[string]string{
		"192.168.1.99": "192.168.1.99 is not an address, host name or network interface of this machine; it has 192.168.1.10 (eth0), 192.168.1.30 (wlan0)",
		"bert.lan":     "bert.lan is 192.168.1.11, which is not this machine",
		"eth7":         "eth7 is not an address, host name or network interface",
		"tun0":         "network interface tun0 has no address that other machines can reach",
		"0.0.0.0":      "0.0.0.0 stands for all addresses of this machine; give the one",
		"::":           ":: stands for all addresses",
	} {
		if p, err := anna().Find(t.Context(), text); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v, %v; want an error with %q", text, p, err, want)
		}
	}
	alone := Machine{Name: "anna", Lookup: anna().Lookup, Interfaces: anna().Interfaces[:1]}
	if _, err := alone.Find(t.Context(), "anna"); err == nil || !strings.Contains(err.Error(), "no address that other machines can reach") {
		t.Errorf("a machine without a network: %v", err)
	}
}

// The way to loopback is loopback: nobody else is told of it.
func TestToward(t *testing.T) {
	got, err := Toward(t.Context(), "127.0.0.1:1")
	if diff := cmp.Diff(Place{Listen: "127.0.0.1"}, got); diff != "" || err != nil {
		t.Errorf("%v (-want +got):\n%s", err, diff)
	}
	if p, err := Toward(t.Context()); err == nil {
		t.Errorf("the way to nowhere is %v", p)
	}
}

// This machine has loopback at least, and finds itself by it.
func TestThis(t *testing.T) {
	m, err := This()
	if err != nil || !m.hasIP(netip.MustParseAddr("127.0.0.1")) {
		t.Fatalf("%v, %v", m, err)
	}
	if p, err := m.Find(t.Context(), "127.0.0.1"); err != nil || len(p.Hosts) > 0 {
		t.Errorf("%v, %v", p, err)
	}
}

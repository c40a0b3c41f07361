// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package mdns

import (
	"net/netip"
	"testing"
)

func TestQueryFiltersAnswers(t *testing.T) {
	c := &collector{kind: service().Kind, entry: "cluster=1f", senders: map[netip.Addr]int{}}
	for _, a := range []struct {
		name, from, at, entry string
		ttl                   uint32
		isTaken               bool
	}{
		{"another cluster", "10.0.0.2", "10.0.0.2:1", "cluster=1f0", ttl, false},
		{"goodbye", "10.0.0.2", "10.0.0.2:1", c.entry, 0, false},
		{"address in another network", "10.0.0.2", "192.0.2.1:1", c.entry, ttl, false},
		{"loopback", "10.0.0.2", "127.0.0.1:1", c.entry, ttl, false},
		{"sender in another network", "192.0.2.1", "10.0.0.2:1", c.entry, ttl, false},
		{"first", "10.0.0.2", "10.0.0.2:1", c.entry, ttl, true},
		{"repeated", "10.0.0.2", "10.0.0.2:1", c.entry, ttl, true},
		{"second", "10.0.0.2", "10.0.0.2:2", c.entry, ttl, true},
		{"too many from one sender", "10.0.0.2", "10.0.0.2:3", c.entry, ttl, false},
		{"another sender", "10.0.0.3", "10.0.0.3:1", c.entry, ttl, true},
	} {
		s := service()
		s.Address, s.Text = netip.MustParseAddrPort(a.at), []string{a.entry}
		packet, err := announcement(records(t, s), a.ttl)
		if err != nil {
			t.Fatal(err)
		}
		c.addResponse(packet, netip.MustParseAddr(a.from), []netip.Prefix{netip.MustParsePrefix("10.0.0.1/24")})
		if c.hasAddress(s.Address) != a.isTaken {
			t.Errorf("%s: collected %v", a.name, c.services)
		}
	}
}

func FuzzParseResponse(f *testing.F) {
	s := service()
	packet, err := announcement(records(f, s), ttl)
	if err != nil {
		f.Fatal(err)
	}
	f.Add(packet)
	f.Add(packet[:len(packet)-1])
	f.Fuzz(func(t *testing.T, packet []byte) {
		for _, found := range parseResponse(packet, s.Kind, s.Text[0]) {
			if !found.Address.IsValid() {
				t.Errorf("invalid address %v", found.Address)
			}
		}
	})
}

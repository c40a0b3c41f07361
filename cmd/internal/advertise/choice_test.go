// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package advertise

import (
	"net/netip"
	"testing"

	"github.com/distorch/distorch/transport/address"
)

func TestChooseAddress(t *testing.T) {
	adapter := func(name, ip string, isVirtual bool) address.Interface {
		return address.Interface{Name: name, Virtual: isVirtual, Numbers: []netip.Addr{parseIP(ip)}}
	}
	hostOnly, wifi, vpn := adapter("Ethernet 2", "192.168.56.1", false), adapter("wlan0", "10.0.0.5", false), adapter("wg0", "10.8.0.2", true)
	yesterday := location{Setting: "192.168.1.10", Hosts: []string{"192.168.1.10"}, Interface: "eth0"}
	for name, tc := range map[string]struct {
		last         location
		adapters     []address.Interface
		routed, want string
	}{
		"default route":   {location{}, []address.Interface{hostOnly, wifi}, "10.0.0.5", "10.0.0.5"},
		"VPN":             {location{}, []address.Interface{vpn, adapter("vEthernet (WSL)", "172.20.0.1", true), wifi}, "10.8.0.2", "10.0.0.5"},
		"public address":  {location{}, []address.Interface{adapter("eth0", "203.0.113.4", false)}, "203.0.113.4", ""},
		"new address":     {yesterday, []address.Interface{adapter("eth0", "192.168.1.77", false), wifi}, "10.0.0.5", "192.168.1.10"},
		"offline":         {yesterday, []address.Interface{hostOnly, vpn}, "", "192.168.1.10"},
		"another network": {yesterday, []address.Interface{hostOnly, wifi}, "10.0.0.5", "10.0.0.5"},
	} {
		if got := tc.last.chooseAddress(t.Context(), address.Machine{Interfaces: tc.adapters}, parseIP(tc.routed), true); got != tc.want {
			t.Errorf("%s: got %q, want %q", name, got, tc.want)
		}
	}
}

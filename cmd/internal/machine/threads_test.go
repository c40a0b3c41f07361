// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package machine

import (
	"net"
	"testing"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func TestWhoIsOnThisHost(t *testing.T) {
	own := []net.Addr{
		&net.IPNet{IP: net.IPv4(127, 0, 0, 1), Mask: net.CIDRMask(8, 32)},
		&net.IPNet{IP: net.IPv4(192, 168, 1, 10), Mask: net.CIDRMask(24, 32)},
	}
	me := Agent{ID: "n-me", Host: "vm"}
	for _, tc := range []struct {
		name              string
		me                Agent
		id, host, address string
		want              bool
	}{
		{"another agent here", me, "n-other", "vm", "192.168.1.10:7810", true},
		{"another agent on loopback", me, "n-other", "vm", "127.0.0.1:7810", true},
		{"this node before it was started again", me, "n-me", "vm", "192.168.1.10:7800", false},
		{"another machine", me, "n-other", "attic", "192.168.1.11:7800", false},
		{"another machine of the same name", me, "n-other", "vm", "192.168.1.11:7800", false},
		{"containers that a person put on one host", Agent{"n-me", "vm", true}, "n-other", "vm", "192.168.1.11:7800", true},
		{"an address that nobody knows", me, "n-other", "vm", "vm.invalid", true},
	} {
		record := &pb.NodeRecord{Id: tc.id, Address: tc.address, Labels: map[string]string{HostLabel: tc.host}}
		if got := tc.me.sharesHost(record, lookupHost(t.Context(), tc.address), own); got != tc.want {
			t.Errorf("%s: %v, want %v", tc.name, got, tc.want)
		}
	}
}

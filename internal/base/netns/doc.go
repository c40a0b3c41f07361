// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package netns builds small test networks from Linux network namespaces. Each host has an address and is
// connected to a bridge in a separate namespace. A link can be rate-limited, delayed or disconnected.
//
// Tests, benchmarks and the demo import it. The components of distorch must not.
//
// The namespaces have no name in the file system. They live as long as this process or a process started in
// them, so even a kill leaves nothing behind. Close releases the network's own references. It does not end
// processes, which belong to their callers.
package netns

import (
	"errors"
	"fmt"
	"net/netip"
	"time"
)

// ErrUnsupported says that this system or this user cannot make namespaces.
// The error that wraps it names the reason and the way out.
var ErrUnsupported = errors.New("network namespaces are not available")

// MaxHosts is how many hosts one Network can hold.
const MaxHosts = 200

// Options describe a network. The zero rate leaves the links unshaped.
type Options struct {
	Hosts         int
	BitsPerSecond uint64        // of every link, each way
	Delay         time.Duration // from one host to another, each way; this process then copies every frame
}

// Loss says which packets of a host are lost: all that it sends or, where these are
// given, those to one host, or from one of its TCP ports, as a firewall has it.
type Loss struct {
	To   netip.Addr
	Port uint16
}

func (o Options) validate() error {
	if o.Hosts < 1 || o.Hosts > MaxHosts {
		return fmt.Errorf("network of %d hosts: want 1 to %d", o.Hosts, MaxHosts)
	}
	return nil
}

// hostAddr is the address of host i (from 0): 10.203.0.1, 10.203.0.2, ...
func hostAddr(i int) netip.Addr {
	return netip.AddrFrom4([4]byte{10, 203, 0, byte(i + 1)})
}

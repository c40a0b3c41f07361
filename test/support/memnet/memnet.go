// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package memnet is an in-memory TCP network for tests. It implements network.Network.
//
// Connections are buffered and have deadlines. Every wait is durably blocking in the sense of
// testing/synctest, so the virtual clock advances while servers wait for their clients.
// The network is one machine: a port has one listener, whatever the host of the address.
//
// Only tests may import it.
package memnet

import (
	"context"
	"net"
	"net/netip"
	"strconv"
	"sync"
	"syscall"
	"time"

	"github.com/distorch/distorch/internal/base/network"
)

// ProbeBytesPerSecond is the rate of a connection that is dialed for a bandwidth probe. All other
// traffic takes no time: senders hold mutexes, and a wait for a mutex stops the virtual clock.
const ProbeBytesPerSecond = 10_000_000

const (
	// firstPort is above Linux's ephemeral range. If code bypasses the seam by mistake, it
	// does not reach a server of another test.
	firstPort = 61000
	backlog   = 1024
)

// Network is a set of ports. The zero value is ready to use. Use it in one synctest bubble only.
type Network struct {
	mu        sync.Mutex
	listeners map[int]*listener
	allocated int
}

// Listen opens a port. Port 0 selects a free one.
func (n *Network) Listen(address string) (net.Listener, error) {
	addr, err := parse(address)
	if err != nil {
		return nil, &net.OpError{Op: "listen", Net: "tcp", Err: err}
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	if addr.Port == 0 {
		addr.Port = n.freePort()
	}
	if n.listeners[addr.Port] != nil {
		return nil, &net.OpError{Op: "listen", Net: "tcp", Addr: addr, Err: syscall.EADDRINUSE}
	}
	if n.listeners == nil {
		n.listeners = map[int]*listener{}
	}
	l := &listener{owner: n, addr: addr, pending: make(chan net.Conn, backlog)}
	n.listeners[addr.Port] = l
	return l, nil
}

// Dial connects to a port. Like a kernel, it does not wait for the listener to accept.
func (n *Network) Dial(ctx context.Context, address string) (net.Conn, error) {
	addr, err := parse(address)
	if err == nil {
		err = ctx.Err()
	}
	if err != nil {
		return nil, &net.OpError{Op: "dial", Net: "tcp", Err: err}
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	l := n.listeners[addr.Port]
	if l == nil || len(l.pending) == backlog {
		return nil, &net.OpError{Op: "dial", Net: "tcp", Addr: addr, Err: syscall.ECONNREFUSED}
	}
	local, up, down := &net.TCPAddr{IP: addr.IP, Port: n.freePort()}, newPipe(), newPipe()
	l.pending <- newConn(up, down, addr, local)
	c := newConn(down, up, local, addr)
	if network.IsProbe(ctx) {
		c.perByte = time.Second / ProbeBytesPerSecond
	}
	return c, nil
}

// freePort requires n.mu.
func (n *Network) freePort() int {
	for {
		port := firstPort + n.allocated%(1<<16-firstPort)
		if n.allocated++; n.listeners[port] == nil {
			return port
		}
	}
}

// parse resolves every host name to 127.0.0.1.
func parse(address string) (*net.TCPAddr, error) {
	host, portText, err := net.SplitHostPort(address)
	if err != nil {
		return nil, err
	}
	ip, err := netip.ParseAddr(host)
	if err != nil {
		ip = netip.AddrFrom4([4]byte{127, 0, 0, 1})
	}
	port, err := strconv.ParseUint(portText, 10, 16)
	return net.TCPAddrFromAddrPort(netip.AddrPortFrom(ip, uint16(port))), err
}

type listener struct {
	owner   *Network
	addr    *net.TCPAddr
	pending chan net.Conn // sent to and closed under owner.mu
}

func (l *listener) Addr() net.Addr { return l.addr }

func (l *listener) Accept() (net.Conn, error) {
	if c, ok := <-l.pending; ok {
		return c, nil
	}
	return nil, net.ErrClosed
}

// Close frees the port and closes the connections that were not accepted.
func (l *listener) Close() error {
	l.owner.mu.Lock()
	defer l.owner.mu.Unlock()
	if l.owner.listeners[l.addr.Port] != l {
		return net.ErrClosed
	}
	delete(l.owner.listeners, l.addr.Port)
	close(l.pending)
	for c := range l.pending {
		_ = c.Close() //nolint:errcheck // it is open
	}
	return nil
}

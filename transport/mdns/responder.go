// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package mdns

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net"
	"net/netip"
	"os"
	"slices"
	"time"

	"golang.org/x/net/ipv4"
)

// maxPacket exceeds the size of any query on Ethernet.
const maxPacket = 9000

// ErrNotLocal reports that no network of this machine has the service's address, so an announcement would be useless.
var ErrNotLocal = errors.New("the address belongs to no network of this machine")

var group = &net.UDPAddr{IP: net.IPv4(224, 0, 0, 251), Port: port}

// Responder announces a service and answers questions for it.
type Responder struct {
	state machine
	conn  *net.UDPConn
	link  []netip.Prefix // the networks of the interface
	log   *slog.Logger

	address netip.Addr // of the service
	index   int        // of the interface
}

// New opens the port of multicast DNS on the interface that has the service's
// address. A loopback address is ErrNotLocal.
func New(s Service, log *slog.Logger) (*Responder, error) {
	records, err := s.records()
	if err != nil {
		return nil, err
	}
	if log == nil {
		log = slog.New(slog.DiscardHandler)
	}
	address := s.Address.Addr().Unmap().WithZone("")
	ifi, link, err := interfaceOf(address)
	if err != nil {
		return nil, err
	}
	conn, err := net.ListenMulticastUDP("udp4", ifi, group)
	if err != nil {
		return nil, fmt.Errorf("listen for multicast DNS on %s: %w", ifi.Name, err)
	}
	p := ipv4.NewPacketConn(conn)
	// Without these options, programs on this machine or behind some switches miss announcements.
	if err := errors.Join(p.SetMulticastLoopback(true), p.SetMulticastTTL(255)); err != nil {
		log.Debug("multicast option not set", "error", err)
	}
	return &Responder{state: machine{service: s, records: records}, conn: conn, link: link, log: log, address: address, index: ifi.Index}, nil
}

// IsStale reports whether the interface has lost the service's address or was recreated, as a replugged
// adapter is. The responder then receives nothing, and must be replaced.
func (r *Responder) IsStale() bool {
	ifi, _, err := interfaceOf(r.address)
	return err != nil || ifi.Index != r.index
}

// multicastInterface is an interface with its addresses.
type multicastInterface struct {
	net.Interface
	link []netip.Prefix
}

// listInterfaces returns the interfaces that are up and support multicast, except for loopback.
func listInterfaces() (out []multicastInterface, _ error) {
	all, err := net.Interfaces()
	if err != nil {
		return nil, fmt.Errorf("list this machine's networks: %w", err)
	}
	for _, ifi := range all {
		if ifi.Flags&(net.FlagLoopback|net.FlagMulticast|net.FlagUp) != net.FlagMulticast|net.FlagUp {
			continue
		}
		addrs, err := ifi.Addrs()
		if err != nil {
			continue // it was removed meanwhile
		}
		one := multicastInterface{Interface: ifi}
		for _, a := range addrs {
			if p, err := netip.ParsePrefix(a.String()); err == nil {
				one.link = append(one.link, p)
			}
		}
		out = append(out, one)
	}
	return out, nil
}

// interfaceOf finds the interface with an address, and its networks.
func interfaceOf(address netip.Addr) (*net.Interface, []netip.Prefix, error) {
	all, err := listInterfaces()
	if err != nil {
		return nil, nil, err
	}
	for _, ifi := range all {
		if slices.ContainsFunc(ifi.link, func(p netip.Prefix) bool { return p.Addr() == address }) {
			return &ifi.Interface, ifi.link, nil
		}
	}
	return nil, nil, fmt.Errorf("%s: %w", address, ErrNotLocal)
}

// Run claims the service's name, announces it and answers queries until ctx ends. It then announces
// that the service is gone.
func (r *Responder) Run(ctx context.Context) error {
	defer r.conn.Close()
	stop := context.AfterFunc(ctx, func() { _ = r.conn.SetReadDeadline(time.Unix(1, 0)) })
	defer stop()
	r.state.due = time.Now().Add(rand.N(probeInterval)) //nolint:forbidigo // Hosts that boot together must not probe in step.
	buf := make([]byte, maxPacket)
	for {
		r.multicast(r.state.tick(time.Now()))
		if err := r.conn.SetReadDeadline(r.state.due); err != nil {
			return err
		}
		if ctx.Err() != nil { // checked here, because the new deadline may have replaced the one that ends the read
			if r.state.established {
				r.multicast(announcement(r.state.records, 0))
			}
			return nil
		}
		n, from, err := r.conn.ReadFromUDPAddrPort(buf)
		switch {
		case errors.Is(err, os.ErrDeadlineExceeded):
			continue
		case errors.Is(err, net.ErrClosed):
			return err
		case err != nil: // Windows reports here that an earlier response was undeliverable
			r.log.Debug("multicast DNS not read", "error", err)
			select { // a removed interface fails every read at once
			case <-ctx.Done():
			case <-time.After(time.Second):
			}
			continue
		case !onLink(r.link, from.Addr()):
			continue // responding to other networks would enable reflection attacks
		}
		if packet, to := r.state.receive(buf[:n], from, time.Now()); packet != nil {
			r.send(packet, to)
		}
	}
}

// multicast sends a packet, if there is one, or logs why it could not be built.
func (r *Responder) multicast(packet []byte, err error) {
	if err != nil {
		r.log.Warn("service not announced", "error", err)
	} else if packet != nil {
		r.send(packet, group.AddrPort())
	}
}

func (r *Responder) send(packet []byte, to netip.AddrPort) {
	if _, err := r.conn.WriteToUDPAddrPort(packet, to); err != nil {
		r.log.Debug("multicast DNS not sent", "to", to, "error", err)
	}
}

// onLink reports whether an address is in one of the interface's networks.
func onLink(link []netip.Prefix, from netip.Addr) bool {
	from = from.Unmap()
	return slices.ContainsFunc(link, func(p netip.Prefix) bool { return p.Masked().Contains(from) })
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package mdns

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/net/dns/dnsmessage"
	"golang.org/x/net/ipv4"
)

const (
	queryTimeout = time.Second
	// maxAnswers limits the addresses of one query. maxAnswersPerSender keeps one host from using all of them.
	maxAnswers, maxAnswersPerSender = 16, 2
)

// Query returns the addresses of the services of a kind that have a key=value entry in their text. It
// sends to every local IPv4 network and waits for 1 s. Any host can answer, so the caller must
// authenticate each address.
func Query(ctx context.Context, kind, entry string) (addresses []netip.AddrPort, _ error) {
	services, err := Browse(ctx, kind, entry)
	for _, s := range services {
		addresses = append(addresses, s.Address)
	}
	return addresses, err
}

// Browse is like Query, but returns the Address and the unauthenticated Text of each service.
func Browse(ctx context.Context, kind, entry string) ([]Service, error) {
	name, err := dnsmessage.NewName(kind + "." + domain)
	if err != nil {
		return nil, fmt.Errorf("service %q: %w", kind, err)
	}
	packet, err := (&dnsmessage.Message{Questions: []dnsmessage.Question{{Name: name, Type: dnsmessage.TypePTR, Class: dnsmessage.ClassINET}}}).Pack()
	if err != nil {
		return nil, fmt.Errorf("service %q: %w", kind, err)
	}
	all, err := listInterfaces()
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	found := &collector{kind: kind, entry: entry, senders: map[netip.Addr]int{}}
	var wg sync.WaitGroup
	for _, ifi := range all {
		if !slices.ContainsFunc(ifi.link, func(p netip.Prefix) bool { return p.Addr().Is4() }) {
			continue
		}
		// An ordinary port gets a unicast response, which a firewall may drop. The mDNS port gets a
		// multicast response, but another program may hold it exclusively.
		for _, from := range []int{0, port} {
			if conn, err := net.ListenMulticastUDP("udp4", &ifi.Interface, &net.UDPAddr{IP: group.IP, Port: from}); err == nil {
				wg.Go(func() { found.exchange(ctx, conn, packet, ifi.link) })
			}
		}
	}
	wg.Wait()
	return found.services, nil
}

// collector collects the answers to one query.
type collector struct {
	kind, entry string

	mu       sync.Mutex
	services []Service
	senders  map[netip.Addr]int // the number of addresses from each
}

// exchange sends the query and reads responses until ctx ends. It closes conn.
func (c *collector) exchange(ctx context.Context, conn *net.UDPConn, query []byte, link []netip.Prefix) {
	defer conn.Close()
	stop := context.AfterFunc(ctx, func() { _ = conn.SetReadDeadline(time.Unix(1, 0)) })
	defer stop()
	_ = ipv4.NewPacketConn(conn).SetMulticastLoopback(true) // only a service on this machine needs it
	if _, err := conn.WriteToUDP(query, group); err != nil {
		return
	}
	buf := make([]byte, maxPacket)
	for {
		n, from, err := conn.ReadFromUDPAddrPort(buf)
		if err != nil {
			return
		}
		c.addResponse(buf[:n], from.Addr(), link)
	}
}

// addResponse records the addresses in a packet. It ignores senders and addresses outside link, so that
// a false answer cannot direct the caller to another network.
func (c *collector) addResponse(packet []byte, from netip.Addr, link []netip.Prefix) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, s := range parseResponse(packet, c.kind, c.entry) {
		isFull := len(c.services) == maxAnswers || c.senders[from] == maxAnswersPerSender
		if !isFull && onLink(link, from) && onLink(link, s.Address.Addr()) && !c.hasAddress(s.Address) {
			c.services = append(c.services, s)
			c.senders[from]++
		}
	}
}

// hasAddress reports whether a service at an address is recorded. The caller holds mu.
func (c *collector) hasAddress(at netip.AddrPort) bool {
	return slices.ContainsFunc(c.services, func(s Service) bool { return s.Address == at })
}

// parseResponse returns the matching services in a packet, or nil if it is malformed.
func parseResponse(packet []byte, kind, entry string) (out []Service) {
	var msg dnsmessage.Message
	if msg.Unpack(packet) != nil || !msg.Response {
		return nil
	}
	key := func(n dnsmessage.Name) string { return strings.ToLower(n.String()) }
	all := slices.Concat(msg.Answers, msg.Additionals)
	texts, hosts := map[string][]string{}, map[string]netip.Addr{}
	for _, r := range all {
		name := key(r.Header.Name)
		switch body := r.Body.(type) {
		case *dnsmessage.TXTResource:
			if strings.HasSuffix(name, "."+strings.ToLower(kind)+"."+domain) && slices.Contains(body.TXT, entry) {
				texts[name] = body.TXT
			}
		case *dnsmessage.AResource:
			hosts[name] = netip.AddrFrom4(body.A)
		case *dnsmessage.AAAAResource:
			hosts[name] = netip.AddrFrom16(body.AAAA)
		}
	}
	for _, r := range all {
		if s, ok := r.Body.(*dnsmessage.SRVResource); ok && r.Header.TTL > 0 && texts[key(r.Header.Name)] != nil && hosts[key(s.Target)].IsValid() {
			out = append(out, Service{Address: netip.AddrPortFrom(hosts[key(s.Target)], s.Port), Text: texts[key(r.Header.Name)]})
		}
	}
	return out
}

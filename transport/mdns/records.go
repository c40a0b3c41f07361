// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package mdns

import (
	"fmt"
	"net/netip"
	"reflect"
	"slices"
	"strings"

	"golang.org/x/net/dns/dnsmessage"
)

const (
	port      = 5353
	ttl       = 120 // seconds, as RFC 6762 recommends for records that name a host
	legacyTTL = 10  // seconds; the maximum for plain DNS clients
	// topBit of a class is the unicast-response bit in a question, and the cache-flush bit in an answer.
	topBit = 1 << 15
	domain = "local."
	// serviceEnumeration is the name that lists all kinds of services.
	serviceEnumeration = "_services._dns-sd._udp." + domain
)

// Service is a service instance that is announced on the network.
type Service struct {
	Instance string         // one word; a number is appended if another instance on the network has it
	Kind     string         // such as _distorch._tcp
	Address  netip.AddrPort // where it answers
	Text     []string       // key=value, at most 255 bytes each
}

// records returns the service's two PTR records, followed by its SRV, TXT and address records.
func (s Service) records() ([]dnsmessage.Resource, error) {
	var err error
	name := func(text string) dnsmessage.Name {
		n, wrong := dnsmessage.NewName(text)
		if err == nil && wrong != nil {
			err = fmt.Errorf("name %q: %w", text, wrong)
		}
		return n
	}
	if strings.ContainsAny(s.Instance, ". ") || s.Instance == "" {
		return nil, fmt.Errorf("instance %q is not one word", s.Instance)
	}
	kind, host := name(s.Kind+"."+domain), name(s.Instance+"."+domain)
	instance := name(s.Instance + "." + s.Kind + "." + domain)
	ip := s.Address.Addr().Unmap()
	var address dnsmessage.ResourceBody = &dnsmessage.AAAAResource{AAAA: ip.As16()}
	kindOfAddress := dnsmessage.TypeAAAA
	if ip.Is4() {
		address, kindOfAddress = &dnsmessage.AResource{A: ip.As4()}, dnsmessage.TypeA
	}
	record := func(of dnsmessage.Name, t dnsmessage.Type, class dnsmessage.Class, body dnsmessage.ResourceBody) dnsmessage.Resource {
		return dnsmessage.Resource{Header: dnsmessage.ResourceHeader{Name: of, Type: t, Class: class, TTL: ttl}, Body: body}
	}
	return []dnsmessage.Resource{
		record(name(serviceEnumeration), dnsmessage.TypePTR, dnsmessage.ClassINET, &dnsmessage.PTRResource{PTR: kind}),
		record(kind, dnsmessage.TypePTR, dnsmessage.ClassINET, &dnsmessage.PTRResource{PTR: instance}),
		record(instance, dnsmessage.TypeSRV, dnsmessage.ClassINET|topBit, &dnsmessage.SRVResource{Target: host, Port: s.Address.Port()}),
		record(instance, dnsmessage.TypeTXT, dnsmessage.ClassINET|topBit, &dnsmessage.TXTResource{TXT: s.Text}),
		record(host, kindOfAddress, dnsmessage.ClassINET|topBit, address),
	}, err
}

// buildResponse returns the response to a query from a port. It returns nil if the packet is no query for these records.
// direct means that the response must be sent by unicast.
func buildResponse(records []dnsmessage.Resource, question []byte, from uint16) (packet []byte, direct bool) {
	var p dnsmessage.Parser
	header, err := p.Start(question)
	if err != nil || header.Response || header.OpCode != 0 {
		return nil, false
	}
	questions, err := p.AllQuestions()
	if err != nil {
		return nil, false
	}
	known, _ := p.AllAnswers() // malformed known answers are ignored
	reply := dnsmessage.Message{Header: dnsmessage.Header{Response: true, Authoritative: true}}
	direct = len(questions) > 0
	asked := make([]bool, len(records))
	for _, q := range questions {
		direct = direct && q.Class&topBit != 0
		for i, r := range records {
			asked[i] = asked[i] || matchesQuestion(r, q) && !slices.ContainsFunc(known, func(k dnsmessage.Resource) bool { return isKnownAnswer(k, r) })
		}
	}
	for i, r := range records {
		switch {
		case asked[i]:
			reply.Answers = append(reply.Answers, r)
		case i > 1:
			reply.Additionals = append(reply.Additionals, r)
		}
	}
	if len(reply.Answers) == 0 {
		return nil, false
	}
	if from != port { // a legacy client, which expects plain DNS
		direct, reply.ID, reply.Questions = true, header.ID, questions
		for _, part := range [][]dnsmessage.Resource{reply.Answers, reply.Additionals} {
			for i := range part {
				part[i].Header.TTL, part[i].Header.Class = legacyTTL, dnsmessage.ClassINET
			}
		}
	}
	packet, err = reply.Pack()
	if err != nil {
		return nil, false
	}
	return packet, direct
}

func matchesQuestion(r dnsmessage.Resource, q dnsmessage.Question) bool {
	class := q.Class &^ topBit
	return strings.EqualFold(r.Header.Name.String(), q.Name.String()) &&
		(q.Type == r.Header.Type || q.Type == dnsmessage.TypeALL) && (class == dnsmessage.ClassINET || class == dnsmessage.ClassANY)
}

// isKnownAnswer reports whether a query's known answer equals r, with at least half of its TTL left.
func isKnownAnswer(known, r dnsmessage.Resource) bool {
	return known.Header.TTL >= ttl/2 && known.Header.Type == r.Header.Type &&
		strings.EqualFold(known.Header.Name.String(), r.Header.Name.String()) && reflect.DeepEqual(known.Body, r.Body)
}

// announcement returns the packet that announces the service. A TTL of 0 seconds withdraws it.
func announcement(records []dnsmessage.Resource, seconds uint32) ([]byte, error) {
	m := dnsmessage.Message{Header: dnsmessage.Header{Response: true, Authoritative: true}}
	for _, r := range records[1:] {
		r.Header.TTL = seconds
		m.Answers = append(m.Answers, r)
	}
	return m.Pack()
}

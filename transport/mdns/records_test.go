// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package mdns

import (
	"fmt"
	"net/netip"
	"testing"

	"github.com/google/go-cmp/cmp"
	"golang.org/x/net/dns/dnsmessage"
)

func service() Service {
	return Service{
		Instance: "distorch-1f", Kind: "_distorch._tcp", Address: netip.MustParseAddrPort("10.203.0.1:7801"),
		Text: []string{"name=anna"},
	}
}

func records(t testing.TB, s Service) []dnsmessage.Resource {
	t.Helper()
	all, err := s.records()
	if err != nil {
		t.Fatal(err)
	}
	return all
}

func question(t testing.TB, name string, kind dnsmessage.Type, class dnsmessage.Class, known ...dnsmessage.Resource) []byte {
	t.Helper()
	m := dnsmessage.Message{
		Header:    dnsmessage.Header{ID: 77},
		Questions: []dnsmessage.Question{{Name: dnsmessage.MustNewName(name), Type: kind, Class: class}},
		Answers:   known,
	}
	packet, err := m.Pack()
	if err != nil {
		t.Fatal(err)
	}
	return packet
}

// shown is a packet in words: how it is sent, its number, and its records.
func shown(t testing.TB, packet []byte, direct bool) []string {
	t.Helper()
	if packet == nil {
		return nil
	}
	var m dnsmessage.Message
	if err := m.Unpack(packet); err != nil {
		t.Fatal(err)
	}
	out := []string{fmt.Sprintf("direct %v id %d questions %d", direct, m.ID, len(m.Questions))}
	for i, part := range [][]dnsmessage.Resource{m.Answers, m.Additionals} {
		for _, r := range part {
			out = append(out, fmt.Sprintf("%s %s %d %s %s", []string{"answer", "also"}[i], r.Header.Type, r.Header.TTL, r.Header.Class, r.Header.Name))
		}
	}
	return out
}

func TestAnswer(t *testing.T) {
	all := records(t, service())
	old := all[1]
	old.Header.TTL = ttl / 4
	const unique = "32769" // IN, in place of older ones
	described := []string{
		"also TypeSRV 120 " + unique + " distorch-1f._distorch._tcp.local.",
		"also TypeTXT 120 " + unique + " distorch-1f._distorch._tcp.local.",
		"also TypeA 120 " + unique + " distorch-1f.local.",
	}
	listed := append([]string{"direct false id 0 questions 0", "answer TypePTR 120 ClassINET _distorch._tcp.local."}, described...)
	for name, test := range map[string]struct {
		packet []byte
		from   uint16
		want   []string
	}{
		"list":                  {question(t, "_distorch._tcp.local.", dnsmessage.TypePTR, dnsmessage.ClassINET), port, listed},
		"other letters":         {question(t, "_DISTORCH._tcp.Local.", dnsmessage.TypePTR, dnsmessage.ClassINET), port, listed},
		"known for a while":     {question(t, "_distorch._tcp.local.", dnsmessage.TypePTR, dnsmessage.ClassINET, old), port, listed},
		"known":                 {question(t, "_distorch._tcp.local.", dnsmessage.TypePTR, dnsmessage.ClassINET, all[1]), port, nil},
		"another service":       {question(t, "_ipp._tcp.local.", dnsmessage.TypePTR, dnsmessage.ClassINET), port, nil},
		"another type":          {question(t, "distorch-1f.local.", dnsmessage.TypeAAAA, dnsmessage.ClassINET), port, nil},
		"an answer":             {[]byte{0, 0, 0x80, 0, 0, 1, 0, 0, 0, 0, 0, 0}, port, nil},
		"no DNS":                {[]byte("GET / HTTP/1.1"), port, nil},
		"kinds of all services": {question(t, serviceEnumeration, dnsmessage.TypePTR, dnsmessage.ClassINET), port, append([]string{"direct false id 0 questions 0", "answer TypePTR 120 ClassINET " + serviceEnumeration}, described...)},
		"direct, everything of a name": {question(t, "distorch-1f._distorch._tcp.local.", dnsmessage.TypeALL, dnsmessage.ClassINET|topBit), port, []string{
			"direct true id 0 questions 0",
			"answer TypeSRV 120 " + unique + " distorch-1f._distorch._tcp.local.",
			"answer TypeTXT 120 " + unique + " distorch-1f._distorch._tcp.local.",
			"also TypeA 120 " + unique + " distorch-1f.local.",
		}},
		"from an ordinary port": {question(t, "distorch-1f.local.", dnsmessage.TypeA, dnsmessage.ClassINET), 40000, []string{
			"direct true id 77 questions 1",
			"answer TypeA 10 ClassINET distorch-1f.local.",
			"also TypeSRV 10 ClassINET distorch-1f._distorch._tcp.local.",
			"also TypeTXT 10 ClassINET distorch-1f._distorch._tcp.local.",
		}},
	} {
		t.Run(name, func(t *testing.T) {
			packet, direct := buildResponse(all, test.packet, test.from)
			if diff := cmp.Diff(test.want, shown(t, packet, direct)); diff != "" {
				t.Error(diff)
			}
		})
	}
}

func TestServicesThatCannotBeNamed(t *testing.T) {
	for _, instance := range []string{"", "two words", "a.b", string(make([]byte, 300))} {
		s := service()
		s.Instance = instance
		if _, err := s.records(); err == nil {
			t.Errorf("%q: no error", instance)
		}
	}
}

func TestOnLink(t *testing.T) {
	link := []netip.Prefix{netip.MustParsePrefix("10.203.0.1/16"), netip.MustParsePrefix("fe80::1/64")}
	for address, want := range map[string]bool{
		"10.203.9.9": true, "::ffff:10.203.9.9": true, "fe80::7": true, "10.204.0.1": false, "8.8.8.8": false, "2001:db8::1": false,
	} {
		if got := onLink(link, netip.MustParseAddr(address)); got != want {
			t.Errorf("%s: %v", address, got)
		}
	}
}

func FuzzAnswer(f *testing.F) {
	f.Add(question(f, "_distorch._tcp.local.", dnsmessage.TypePTR, dnsmessage.ClassINET), uint16(port))
	f.Add(question(f, "distorch-1f.local.", dnsmessage.TypeALL, dnsmessage.ClassANY, records(f, service())...), uint16(9))
	all := records(f, service())
	f.Fuzz(func(t *testing.T, packet []byte, from uint16) {
		if reply, _ := buildResponse(all, packet, from); reply != nil {
			shown(t, reply, false)
		}
	})
}

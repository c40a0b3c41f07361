// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package mdns

import (
	"bytes"
	"fmt"
	"net/netip"
	"reflect"
	"slices"
	"strings"
	"time"

	"golang.org/x/net/dns/dnsmessage"
)

// The counts and intervals of RFC 6762, sections 6 and 8.
const (
	probes        = 3
	probeInterval = 250 * time.Millisecond
	announcements = 2
	// multicastInterval is the shortest time between two multicast responses, except in defence of the name.
	multicastInterval = time.Second
	// After maxConflicts conflicts in a row, each further attempt waits conflictDelay.
	maxConflicts  = 15
	conflictDelay = 5 * time.Second
)

// machine is the responder's state. It probes for a unique name, announces it, and limits the rate of
// multicast responses. It does no I/O, and its caller passes the time.
type machine struct {
	service Service // with the name as it was given
	records []dnsmessage.Resource

	renames, conflicts int
	probed             int       // probes sent for the current name
	established        bool      // probing is over
	remaining          int       // announcements still to send
	due                time.Time // of the next call of tick; zero: none
	lastMulticast      time.Time
}

// tick returns the packet to multicast now, or nil.
func (m *machine) tick(now time.Time) ([]byte, error) {
	if m.due.IsZero() || now.Before(m.due) {
		return nil, nil
	}
	if !m.established && m.probed < probes {
		m.probed++
		m.due = now.Add(probeInterval)
		return m.probe()
	}
	if !m.established {
		m.established, m.conflicts, m.remaining = true, 0, announcements
	}
	m.remaining--
	m.due, m.lastMulticast = time.Time{}, now
	if m.remaining > 0 {
		m.due = now.Add(multicastInterval)
	}
	return announcement(m.records, ttl)
}

// receive handles a packet. It returns a response and its destination, or nil.
func (m *machine) receive(packet []byte, from netip.AddrPort, now time.Time) ([]byte, netip.AddrPort) {
	var msg dnsmessage.Message
	isPeer := from.Port() == port && msg.Unpack(packet) == nil
	if isPeer && msg.Response && slices.ContainsFunc(slices.Concat(msg.Answers, msg.Additionals), m.conflictsWith) {
		m.resolveConflict(now)
		return nil, from
	}
	isProbe := isPeer && !msg.Response && slices.ContainsFunc(msg.Authorities, m.conflictsWith)
	if !m.established {
		if isProbe && slices.CompareFunc(m.sortedData(m.records), m.sortedData(msg.Authorities), bytes.Compare) < 0 {
			m.probed, m.due = 0, now.Add(time.Second) // a simultaneous probe has won the tie-break
		}
		return nil, from
	}
	response, direct := buildResponse(m.records, packet, from.Port())
	if response == nil || direct {
		return response, from
	}
	next := m.lastMulticast.Add(multicastInterval)
	if isProbe {
		next = m.lastMulticast.Add(probeInterval)
	}
	if now.Before(next) { // an announcement answers the question a moment later
		if m.due.IsZero() {
			m.due, m.remaining = m.lastMulticast.Add(multicastInterval), 1
		}
		return nil, from
	}
	m.lastMulticast = now
	if !m.due.IsZero() {
		m.due = now.Add(multicastInterval)
	}
	return response, group.AddrPort()
}

// resolveConflict probes again. If the conflict arose while probing, it takes the next name.
func (m *machine) resolveConflict(now time.Time) {
	if !m.established {
		m.renames++
		renamed := m.service
		renamed.Instance = fmt.Sprintf("%s-%d", renamed.Instance, m.renames+1)
		if records, err := renamed.records(); err == nil {
			m.records = records
		}
	}
	m.established, m.probed, m.due = false, 0, now.Add(probeInterval)
	if m.conflicts++; m.conflicts >= maxConflicts {
		m.due = now.Add(conflictDelay)
	}
}

// isUnique reports whether only one host may have a record of this name and type.
func isUnique(r dnsmessage.Resource) bool { return r.Header.Class&topBit != 0 }

func haveSameName(a, b dnsmessage.Resource) bool {
	return strings.EqualFold(a.Header.Name.String(), b.Header.Name.String())
}

// conflictsWith reports whether a record gives other data for one of the service's unique records.
func (m *machine) conflictsWith(other dnsmessage.Resource) bool {
	return other.Header.TTL > 0 && slices.ContainsFunc(m.records, func(r dnsmessage.Resource) bool {
		return isUnique(r) && haveSameName(r, other) && r.Header.Type == other.Header.Type && !reflect.DeepEqual(r.Body, other.Body)
	})
}

// sortedData returns the type and data of the records that have one of the service's unique names, in
// the order in which the tie-break compares them.
func (m *machine) sortedData(records []dnsmessage.Resource) [][]byte {
	const typeAt, dataAt = 13, 23 // in a message whose only record has the root's name
	var all [][]byte
	for _, r := range records {
		if !slices.ContainsFunc(m.records, func(own dnsmessage.Resource) bool { return isUnique(own) && haveSameName(own, r) }) {
			continue
		}
		r.Header.Name = dnsmessage.MustNewName(".")
		if packed, err := (&dnsmessage.Message{Answers: []dnsmessage.Resource{r}}).Pack(); err == nil {
			all = append(all, slices.Concat(packed[typeAt:typeAt+2], packed[dataAt:]))
		}
	}
	slices.SortFunc(all, bytes.Compare)
	return all
}

// probe returns a query for the service's unique names that carries the proposed records. It asks for
// multicast responses, because a unicast one may reach Avahi or Bonjour on the shared port instead.
func (m *machine) probe() ([]byte, error) {
	var msg dnsmessage.Message
	for _, r := range m.records {
		if !isUnique(r) {
			continue
		}
		if q := (dnsmessage.Question{Name: r.Header.Name, Type: dnsmessage.TypeALL, Class: dnsmessage.ClassINET}); !slices.Contains(msg.Questions, q) {
			msg.Questions = append(msg.Questions, q)
		}
		r.Header.Class = dnsmessage.ClassINET
		msg.Authorities = append(msg.Authorities, r)
	}
	return msg.Pack()
}

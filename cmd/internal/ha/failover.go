// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package ha

import (
	"context"
	"net"
	"net/netip"
	"slices"
	"syscall"
	"time"

	"google.golang.org/grpc/connectivity"

	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/network"
	"github.com/distorch/distorch/internal/base/oserror"
	"github.com/distorch/distorch/transport/gossip"
	"github.com/distorch/distorch/transport/gossip/opinion"
	"github.com/distorch/distorch/transport/identity"
)

const (
	// probeTimeout bounds one attempt to connect to a coordinator.
	probeTimeout = time.Second
	// leaderProbeInterval is how often a leader that refuses connections is probed.
	leaderProbeInterval = 200 * time.Millisecond
	// leaderDownAfter is how long the leader must refuse connections to count as failed. A leader
	// that is only unresponsive is left to its lease.
	leaderDownAfter = 300 * time.Millisecond
	// indirectProbeRetry is the delay after the other members did not confirm a failure.
	indirectProbeRetry = time.Second
)

// AwaitLeaderFailure holds a connection to the leader at an address. It returns true once that
// connection breaks, the port refuses new ones, and an indirect probe confirms the failure. It
// returns false when ctx ends or the leader has moved.
func (m *Membership) AwaitLeaderFailure(ctx context.Context, address string) bool {
	conn, err := dialCoordinator(ctx, m.creds, address, "")
	if err != nil {
		return false
	}
	defer conn.Close()     //nolint:errcheck // nothing is in flight
	refused := time.Time{} // since when the port refuses connections
	for {
		state := conn.GetState()
		switch {
		case state == connectivity.Idle:
			conn.Connect()
		case state != connectivity.TransientFailure || !RefusesConnections(ctx, address):
			refused = time.Time{}
		case refused.IsZero():
			refused = time.Now()
			fallthrough
		case time.Since(refused) < leaderDownAfter:
			if !backoff.Sleep(ctx, leaderProbeInterval) {
				return false
			}
			continue
		default:
			id, prober := m.lookup(address)
			if id == "" {
				return false
			}
			if prober != nil && prober.confirm(ctx, id, address) {
				return true
			}
			if !backoff.Sleep(ctx, indirectProbeRetry) {
				return false
			}
			continue
		}
		if !conn.WaitForStateChange(ctx, state) {
			return false
		}
	}
}

// lookup returns the id of the coordinator at an address, and the prober. The id is empty if the
// coordinator has moved, because a leader stays registered under its old address.
func (m *Membership) lookup(address string) (id string, prober *Prober) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, r := range m.all {
		if slices.Contains(r.Addresses, address) {
			return r.Id, m.prober
		}
	}
	return "", nil
}

// SetProber enables indirect probes. Without them, a leader fails only by its lease.
func (m *Membership) SetProber(p *Prober) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.prober = p
}

// isReachable reports whether the coordinator with an id accepts a connection at an address.
func (m *Membership) isReachable(ctx context.Context, address, id string) bool {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	conn, err := m.creds.Dial(ctx, address, identity.ALPNControl, identity.Expect{Roles: []identity.Role{identity.RoleCoordinator}, ID: id})
	return err == nil && conn.Close() == nil
}

// RefusesConnections reports whether the machine at an address answers that no process listens
// there.
func RefusesConnections(ctx context.Context, address string) bool {
	dialer := network.Dialer{Timeout: 2 * time.Second}
	conn, err := dialer.DialContext(ctx, "tcp", address)
	if err == nil {
		_ = conn.Close() //nolint:errcheck // only the dial matters
	}
	return oserror.Is(err, syscall.ECONNREFUSED)
}

// Prober sends indirect probes: it asks other members whether they reach the leader. They are needed
// because a firewall refuses connections in the same way as a machine whose process has ended.
type Prober struct {
	Self    string        // this coordinator's id
	Address func() string // this coordinator's address
	Ask     func(ctx context.Context, node, by string) []opinion.Word
	Members func() []gossip.Member
}

// confirm reports whether a coordinator that refuses connections at an address has failed: a member
// on another machine cannot reach it, and no member can. A coordinator on this machine needs no
// confirmation.
func (p *Prober) confirm(ctx context.Context, id, address string) bool {
	if host, _, err := net.SplitHostPort(address); err == nil {
		if own, _, err := net.SplitHostPort(p.Address()); err == nil && own == host {
			return true
		}
	}
	at := map[string]netip.Addr{}
	for _, m := range p.Members() {
		at[m.Meta.ID] = m.Addr.Addr()
	}
	found := false
	for _, report := range p.Ask(ctx, id, p.Self) {
		if report.Reaches {
			return false
		}
		found = found || !report.Silent && at[report.Of] != at[p.Self]
	}
	return found
}

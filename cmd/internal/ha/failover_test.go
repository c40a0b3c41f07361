// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package ha

import (
	"context"
	"log/slog"
	"net"
	"net/netip"
	"testing"
	"time"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/gossip"
	"github.com/distorch/distorch/transport/gossip/opinion"
	"github.com/distorch/distorch/transport/identity"
)

// newProber returns the prober of a coordinator a at 10.0.0.1: an agent beside it, and another
// coordinator elsewhere.
func newProber(words func() []opinion.Word) *Prober {
	member := func(id, at string) gossip.Member {
		return gossip.Member{Meta: gossip.Meta{ID: id}, Addr: netip.MustParseAddrPort(at)}
	}
	all := []gossip.Member{member("a", "10.0.0.1:7801"), member("beside", "10.0.0.1:7800"), member("c", "10.0.0.3:7801")}
	return &Prober{
		Self: "a", Address: func() string { return "10.0.0.1:7801" },
		Ask:     func(context.Context, string, string) []opinion.Word { return words() },
		Members: func() []gossip.Member { return all },
	}
}

// That a coordinator refuses one machine's connections is no proof that it has gone.
func TestWitnesses(t *testing.T) {
	no := opinion.Word{Of: "a"}
	for _, c := range []struct {
		name, at string
		words    []opinion.Word
		want     bool
	}{
		{"another machine finds it gone", "10.0.0.2:7801", []opinion.Word{no, {Of: "c"}}, true},
		{"another machine reaches it", "10.0.0.2:7801", []opinion.Word{no, {Of: "c", Reaches: true}, {Of: "beside"}}, false},
		{"only this machine has a word", "10.0.0.2:7801", []opinion.Word{no, {Of: "beside"}}, false},
		{"the others are silent", "10.0.0.2:7801", []opinion.Word{no, {Of: "c", Silent: true}}, false},
		{"it answers again", "10.0.0.2:7801", []opinion.Word{{Of: "a", Reaches: true}, {Of: "c"}}, false},
		{"it was on this machine", "10.0.0.1:7901", nil, true},
	} {
		w := newProber(func() []opinion.Word { return c.words })
		if got := w.confirm(t.Context(), "b", c.at); got != c.want {
			t.Errorf("%s: gone %v, want %v", c.name, got, c.want)
		}
	}
}

// A leader whose port is closed to this coordinator goes on leading as long as others
// reach it.
func TestFirewallTakesNoLead(t *testing.T) {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	address := ln.Addr().String()
	if err := ln.Close(); err != nil {
		t.Fatal(err)
	}
	dir, ca := newCluster(t)
	creds, err := ca.Issue(identity.Subject{Role: identity.RoleCoordinator, Name: "coordinator"}, time.Now())
	if err != nil {
		t.Fatal(err)
	}
	m, err := NewMembership(dir, creds, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	m.update([]*pb.CoordinatorRecord{{Id: "b", Addresses: []string{address}}})
	asked := 0
	m.SetProber(newProber(func() []opinion.Word {
		asked++
		return []opinion.Word{{Of: "a"}, {Of: "c", Reaches: asked == 1}}
	}))
	if !m.AwaitLeaderFailure(t.Context(), address) || asked != 2 {
		t.Errorf("its lead was taken after %d questions, though the first found it alive", asked)
	}
}

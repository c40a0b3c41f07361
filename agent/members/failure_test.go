// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package members

import (
	"context"
	"errors"
	"log/slog"
	"maps"
	"slices"
	"testing"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/agent/group"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/model/graph/shares"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
)

func newTransportWithoutPeers(t *testing.T) *transport.Host {
	t.Helper()
	host, err := transport.New(transport.Config{
		PeerFrom:    func(context.Context) (string, string, error) { return "", "", errors.ErrUnsupported },
		Credentials: func(transport.NodeID) (credentials.TransportCredentials, error) { return nil, errors.ErrUnsupported },
	})
	if err != nil {
		t.Fatal(err)
	}
	return host
}

// groupOn has a member on each of these nodes, and a transport that is closed.
func groupOn(t *testing.T, nodes ...string) *Group {
	t.Helper()
	host := newTransportWithoutPeers(t)
	if err := host.Close(); err != nil {
		t.Fatal(err)
	}
	st := &pb.Stage{}
	g := &Group{
		server: &Server{cfg: Config{Transport: host, Hello: &pb.Hello{Node: nodes[0]}}, log: slog.New(slog.DiscardHandler)},
		plan:   &pb.Plan{Stages: []*pb.Stage{st}}, quarantined: map[int]*quarantine{}, changed: make(chan struct{}),
	}
	for i, node := range nodes {
		st.Members = append(st.Members, &pb.Member{Node: node})
		if i > 0 {
			g.peers = append(g.peers, &peer{group: g, member: i, at: st.Members[i], tried: true})
		}
	}
	return g
}

func expectApart(t *testing.T, g *Group, want ...int) {
	t.Helper()
	if got := slices.Sorted(maps.Keys(g.quarantined)); !slices.Equal(got, want) {
		t.Errorf("done without %v, want %v", got, want)
	}
}

// Nodes may have several members. Where one does not reach another node, the next attempt is
// without it, or without all that are there: else it would fail in the same way.
func TestBlameBetweenNodesWithSeveralMembers(t *testing.T) {
	why := errors.New("no route")
	for _, c := range []struct {
		name    string
		by      int // the member that says so; 0: the first
		culprit string
		without []int
	}{
		{"the first member's node", 2, "a", []int{2}},
		{"a node with two members", 4, "b", []int{2, 3}},
		{"the other card of its node", 2, "b", []int{3}},
		{"the first one does not reach them", 0, "b", []int{2, 3}},
		{"its device failed", 3, "", []int{3}},
	} {
		t.Run(c.name, func(t *testing.T) {
			g := groupOn(t, "a", "a", "b", "b", "c")
			var err error
			a := &attempt{group: g, fail: func(cause error) { err = cause }}
			if c.by == 0 {
				err = a.unreached(&UnreachedError{Node: c.culprit, Err: why})
			} else {
				a.handleFault(c.by, c.culprit, why)
			}
			if l, ok := errors.AsType[*lostError](err); !ok || l.member != c.without[0] || !errors.Is(l, why) {
				t.Errorf("lost by %v", err)
			}
			expectApart(t, g, c.without...)
		})
	}
}

// A machine that goes down may fail to reach another one first. That one is back as soon as it
// is known which of the two is gone.
func TestWhoIsLostTakesNobodyWithIt(t *testing.T) {
	why := errors.New("no route")
	for name, c := range map[string]struct {
		lose  func(*attempt)
		apart []int
	}{
		"the first member does not reach it": {func(a *attempt) { _ = a.unreached(&UnreachedError{Node: "b", Err: why}) }, []int{1}},
		"it does not reach the first member": {func(a *attempt) { a.handleFault(1, "a", why) }, []int{1}},
		"it is silent":                       {func(a *attempt) { _ = a.group.peers[0].checkAlive(maxMissedHeartbeats + 1) }, nil},
		"its session ends":                   {func(a *attempt) { a.group.peers[0].ended(why) }, nil},
		"another one's does":                 {func(a *attempt) { a.group.peers[2].ended(why) }, []int{2}},
	} {
		t.Run(name, func(t *testing.T) {
			a := &attempt{group: groupOn(t, "a", "b", "c", "d"), fail: func(error) {}}
			a.group.peers[0].end = func(error) {}
			a.handleFault(1, "c", why)
			expectApart(t, a.group, 2)
			c.lose(a)
			expectApart(t, a.group, c.apart...)
		})
	}
}

// What a member did itself is not forgotten when another one's word against it is.
func TestPardonKeepsOwnFaults(t *testing.T) {
	g, own := groupOn(t, "a", "b", "c"), errors.New("it broke")
	g.quarantineFailed(2, own)
	(&attempt{group: g, fail: func(error) {}}).handleFault(1, "c", errors.New("no route"))
	g.peers[0].ended(errors.New("killed"))
	if a := g.quarantined[2]; a == nil || !errors.Is(a.why, own) || a.length != backoff.First {
		t.Errorf("it is apart as %+v", a)
	}
}

// The writes of an agent that is stopping fail, which says nothing of those it writes to.
func TestWhoStopsBlamesNobody(t *testing.T) {
	ctx, fail := context.WithCancelCause(t.Context())
	defer fail(nil)
	b := &inbox{host: groupOn(t, "a").server.cfg.Transport, memory: make([]byte, 8)}
	x := b.exchange(ctx, fail, [16]byte{}, 1, []target{{member: 2, node: "c", key: transport.RemoteKey{Bytes: 8}}})
	x.Send(2, group.Message{ByteRange: shares.ByteRange{Bytes: 8}})
	x.flush()
	if err := context.Cause(ctx); !errors.Is(err, errLeaving) {
		t.Errorf("the attempt ends by %v", err)
	}
}

// Patience may end a moment before a frozen member counts as silent. Those that waited for it
// as well stay.
func TestPatienceEndsWithOneFallingSilent(t *testing.T) {
	others := []target{{member: 1}, {member: 2}}
	g := groupOn(t, "a", "b", "c")
	g.peers[0].missedBeats, g.peers[1].missedBeats = 1, maxMissedHeartbeats-1
	if l, ok := errors.AsType[*lostError]((&attempt{group: g}).tooSlow(others)); !ok || l.member != 2 || !errors.Is(l, errUnresponsive) {
		t.Errorf("lost by %v", l)
	}
	expectApart(t, g, 2)

	g = groupOn(t, "a", "b", "c")
	if err := (&attempt{group: g}).tooSlow(others); !errors.Is(err, errSlowLink) {
		t.Errorf("while all answer: %v", err)
	}
	expectApart(t, g, 1, 2)
}

// A forward tells once of a node that went since the one before; not of one that was taken back, had
// no part anyway, or was freed.
func TestLossesThatAreTold(t *testing.T) {
	g := groupOn(t, "a", "b", "c", "d", "b", "e")
	has := shares.Span{End: 1}
	g.last = &attempt{partition: partition{parts: []shares.Span{has, has, has, {}, has, has}}}
	g.peers[0].ended(errors.New("killed"))
	g.peers[2].ended(errors.New("long gone"))
	g.peers[3].ended(errors.New("killed"))
	g.peers[4].ended(cause(t.Context(), abortSession(errClosing)))
	lost := slices.Concat([]*lostError{g.lost(2, errors.New("not reached"))}, g.disconnected(), g.disconnected())
	d := partition{parts: []shares.Span{has, {}, has, {}, {}, {}}}
	if got, want := d.missing(lost), []stage.Lost{{Node: "b", Why: "killed"}}; !slices.Equal(got, want) {
		t.Errorf("told %v, want %v", got, want)
	}
}

func TestFreedFollowerIsRecognisedByItsCause(t *testing.T) {
	reworded := status.Convert(abortSession(errClosing)).Proto()
	reworded.Message = "other words"
	for err, isFreed := range map[error]bool{
		status.ErrorProto(reworded):                  true,
		abortSession(errors.New(errClosing.Error())): false,
	} {
		if got := errors.Is(cause(t.Context(), err), errClosing); got != isFreed {
			t.Errorf("%v: freed is %v", err, got)
		}
	}
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/distorch/distorch/coordinator/internal/health"
	"github.com/distorch/distorch/internal/base/backoff"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// line answers a coordinator's calls for the agents, but for the nodes ("n-a") and ways
// ("n-a n-b") that are cut.
type line struct {
	down   sync.Map
	failed chan string // calls, as far as there is room
}

func newLine() *line { return &line{failed: make(chan string, 16)} }

func (l *line) cut(what string) *line {
	l.down.Store(what, true)
	return l
}

func (l *line) call(what string) error {
	if _, cut := l.down.Load(what); !cut {
		return nil
	}
	select {
	case l.failed <- what:
	default:
	}
	return status.Error(codes.Unavailable, "no route")
}

func (l *line) serve(co *Coordinator) {
	co.cfg.Stats = func(_ context.Context, _, node string, _ *pb.StageStatsRequest) (*pb.StageStatsResponse, error) {
		return &pb.StageStatsResponse{}, l.call(node)
	}
	co.cfg.Link = func(_ context.Context, _, node, peer string) (*pb.PeerLink, error) {
		return &pb.PeerLink{}, l.call(node + " " + peer)
	}
}

// fails waits for a call that does.
func (l *line) fails(t *testing.T, what string) {
	t.Helper()
	for late := time.After(waitTimeout); ; {
		select {
		case got := <-l.failed:
			if got == what {
				return
			}
		case <-late:
			t.Fatalf("nobody looks whether %s is back", what)
		}
	}
}

func blamed(node, peer string, is bool) func(*store.State) bool {
	return func(st *store.State) bool {
		return (st.Blames[store.NodeOf{Of: node, Node: store.PeerPart(peer)}].Value != nil) == is
	}
}

// TestBlameEndsWithItsCause: also where the process that wrote it is gone, or the node was away
// for longer than its lease.
func TestBlameEndsWithItsCause(t *testing.T) {
	t.Parallel()
	for name, f := range map[string]struct {
		peer, cut string
		away      bool
	}{
		"node":                {cut: "n-a"},
		"node that was away":  {cut: "n-a", away: true},
		"way":                 {peer: "n-b", cut: "n-a n-b"},
		"way, which was away": {peer: "n-b", cut: "n-a n-b", away: true},
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, func(t *testing.T) {
				c := newCluster(t)
				c.join("m1", map[string]float64{"b": 4e9, "c": 4e9})
				for _, r := range []*pb.BlameRecord{{Node: "n-a", Incarnation: "a1", Peer: f.peer}, {Node: "n-c", Incarnation: "c1"}} {
					r.By, r.Probation = "one:1", durationpb.New(time.Millisecond)
					if err := store.PutFor(t.Context(), c.store, store.BlameKey(r.Node, r.Peer), r, backoff.Max); err != nil {
						t.Fatal(err)
					}
				}
				co, l := c.new("one:1"), newLine().cut(f.cut).cut("n-c")
				l.serve(co)
				c.start(co)
				if f.away { // for as long as another node is called twice
					l.fails(t, "n-c")
					l.fails(t, "n-c")
				}
				c.join("m1", map[string]float64{"a": 4e9})
				l.fails(t, f.cut)
				if !blamed("n-a", f.peer, true)(co.state.Latest()) {
					t.Fatal("the blame has ended before its cause")
				}
				l.down.Clear()
				c.until("the blame's end", blamed("n-a", f.peer, false))
			})
		})
	}
}

// TestProbation: calls end the blame of who did not answer, not of who answered and did not compute.
func TestProbation(t *testing.T) { simulate(t, testProbation) }

func testProbation(t *testing.T) {
	c := newCluster(t)
	c.join("m1", map[string]float64{"a": 4e9, "b": 4e9})
	co, l := c.new("one:1"), newLine().cut("n-a")
	l.serve(co)
	c.start(co)
	<-co.Loaded()
	co.monitor.Detect(t.Context(), health.Report{Node: "n-b", Incarnation: "b1", Reason: "holds a forward and does not compute"})
	co.monitor.Detect(t.Context(), health.Report{Node: "n-a", Incarnation: "a1", Silent: true})
	c.until("the blame", blamed("n-a", "", true))
	l.down.Clear()
	if st := c.until("the blame's end", blamed("n-a", "", false)); !blamed("n-b", "", true)(st) {
		t.Error("a node that does not compute is used again as it answers")
	}
}

// TestWhoEndsABlame: not another coordinator than the one that does not reach the node, while
// that lives.
func TestWhoEndsABlame(t *testing.T) { simulate(t, testWhoEndsABlame) }

func testWhoEndsABlame(t *testing.T) {
	co := newCluster(t).new("one:1")
	co.monitor.Coordinators = func() []*pb.CoordinatorRecord {
		return []*pb.CoordinatorRecord{
			{Id: co.cfg.Credentials.Self().ID, Addresses: []string{"one:1", "one:2"}},
			{Id: "two", Addresses: []string{"two:1"}},
			{Id: "three", Addresses: []string{"three:1"}},
		}
	}
	co.monitor.Gossip = func(id string) string { return map[bool]string{true: "failed", false: "unknown"}[id == "three"] }
	for by, want := range map[string]bool{"one:1": true, "one:2": true, "two:1": false, "three:1": true, "removed:1": true} {
		if got := co.monitor.MayLift(&pb.BlameRecord{By: by}); got != want {
			t.Errorf("a blame by %s: %v, want %v", by, got, want)
		}
	}
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"sync"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator/internal/health"
	"github.com/distorch/distorch/internal/base/backoff"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/gossip/opinion"
)

// TestWhoReachesWhom: a node says whether a way is free that has nothing else to do, or that
// others ask; one that is busy is not taken for cut off.
func TestWhoReachesWhom(t *testing.T) { simulate(t, testWhoReachesWhom) }

func testWhoReachesWhom(t *testing.T) {
	c := newCluster(t)
	c.join("m1", map[string]float64{"a": 4e9, "b": 4e9})
	co := c.new("one:1")
	state := make(chan error, 8)
	co.cfg.Link = func(context.Context, string, string, string) (*pb.PeerLink, error) { return nil, <-state }
	words := []opinion.Word{{Of: "n-b", Reaches: true}, {Of: "n-a", Silent: true}}
	co.monitor.Ask = func(context.Context, string, string) []opinion.Word { return words }
	c.start(co)
	<-co.Loaded()
	st := co.state.Latest()
	busy := status.Error(codes.FailedPrecondition, "node a runs something")
	reaches := func(err error) (bool, error) {
		state <- err
		return co.monitor.MeasureLink(t.Context(), st.Nodes["n-a"].Value, st.Nodes["n-b"].Value)
	}
	if tried, _ := reaches(busy); tried {
		t.Error("a busy node that does not answer is taken for cut off")
	}
	words[1] = opinion.Word{Of: "n-a"}
	if tried, err := reaches(busy); !tried || err == nil {
		t.Error("a busy node that is cut off is not")
	}
	if tried, err := reaches(status.Error(codes.Unavailable, "no route")); !tried || err == nil {
		t.Error("a node that is cut off is not")
	}

	// Whom a node itself could not reach is blamed on its word, without a measurement that hangs.
	reported := health.Probe{Kind: health.ProbeReportedLink, Node: "n-a", Peer: "n-b"}
	if got := co.monitor.Probe(t.Context(), reported); got.Outcome != health.Failed {
		t.Errorf("a node that does not reach its neighbour: %+v", got)
	}
	late := make(chan bool, 2)
	late <- false
	late <- true // a busy node's second answer
	co.monitor.Ask = func(context.Context, string, string) []opinion.Word {
		return []opinion.Word{{Of: "n-a", Reaches: <-late}}
	}
	state <- nil
	if got := co.monitor.Probe(t.Context(), reported); got.Outcome != health.Passed {
		t.Errorf("a node that answers late: %+v", got)
	}

}

// TestBlamedOnce: however many find a node gone at once, it is out for the first length.
func TestBlamedOnce(t *testing.T) { simulate(t, testBlamedOnce) }

func testBlamedOnce(t *testing.T) {
	c := newCluster(t)
	c.join("m1", map[string]float64{"a": 4e9, "b": 4e9})
	co := c.new("one:1")
	newLine().cut("n-a").serve(co)
	c.start(co)
	<-co.Loaded()
	var all sync.WaitGroup
	for _, incarnation := range []string{"a1", "a1", "", ""} {
		all.Go(func() {
			for range 3 {
				co.monitor.Detect(t.Context(), health.Report{Node: "n-a", Incarnation: incarnation, Silent: true})
			}
		})
	}
	all.Wait()
	if granted, _, err := store.LeaseOf(t.Context(), c.store, store.BlameKey("n-a", "")); err != nil || granted != backoff.First {
		t.Errorf("blamed for %v, want %v: %v", granted, backoff.First, err)
	}
}

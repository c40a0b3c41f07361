// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package rebalance

import (
	"context"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/coordinator/internal/modelcache"
	"github.com/distorch/distorch/coordinator/reconcile"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// A decision that evicts an idle cache entry must not outlive a new claim on that entry.
func TestReturnIsDecidedAgainForAnotherClaim(t *testing.T) {
	claimed := func(entry string, revision int64) returnInputs {
		return returnInputsOf(&store.State{Claims: map[store.NodeOf]store.Entry[*pb.ClaimRecord]{{Of: entry, Node: "one"}: {Revision: revision}}}, 0)
	}
	if claimed("x", 5) == claimed("y", 7) {
		t.Error("the decision is kept although another entry is in use now")
	}
}

func TestMoveWaitsBetweenTwoRunsOfAQueue(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cache, err := modelcache.New(modelcache.Config{Store: &store.Store{}})
		if err != nil {
			t.Fatal(err)
		}
		m, spec := New(Config{Cache: cache}), &pb.DeploymentSpec{Name: "demo", Client: "studio"}
		unclaimed := &store.State{Specs: map[string]store.Entry[*pb.DeploymentSpec]{"demo": {Value: spec}}}
		m.Cache.SetDemand(spec, "studio", &pb.Demand{Ready: 8}, time.Now())
		if !m.yieldsToDemand(unclaimed, "demo") {
			t.Error("a move may begin during the queue")
		}
		<-time.After(time.Minute) // virtual time
		if m.yieldsToDemand(unclaimed, "demo") {
			t.Error("the demand does not expire")
		}
	})
}

func TestReturnWaitsForAQueueOnReplicas(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cache, err := modelcache.New(modelcache.Config{Store: &store.Store{}})
		if err != nil {
			t.Fatal(err)
		}
		m := New(Config{Cache: cache, Stats: func(context.Context, *pb.Plan) []*pb.StageStats { return nil }})
		spec := &pb.DeploymentSpec{Name: "demo", Client: "studio"}
		cache.SetDemand(spec, "studio", &pb.Demand{Ready: 8}, time.Now())
		for _, hasReplica := range []bool{true, false} {
			st := &store.State{
				Specs: map[string]store.Entry[*pb.DeploymentSpec]{"demo": {Value: spec}},
				Plans: map[string]store.Entry[*pb.Plan]{"demo": {Value: &pb.Plan{Former: &pb.Plan{Stages: []*pb.Stage{{}}}, Stages: []*pb.Stage{{}, {OnDemand: hasReplica}}}}},
			}
			if text := DescribeFormer(nil, st, "demo", false).GetText(); strings.Contains(text, "queue") != hasReplica {
				t.Errorf("with a replica: %v; the status is %q", hasReplica, text)
			}
			r := &pendingReturn{Return: reconcile.Return{Effects: make([]reconcile.Effect, 1)}, idle: true}
			if got := m.isDue(t.Context(), st, "demo", r); got == hasReplica {
				t.Errorf("with a replica: %v; the return is due: %v", hasReplica, got)
			}
		}
	})
}

// A deployment that has moved rests, unless somebody deploys it again.
func TestRestEnds(t *testing.T) {
	m := &Mover{Usage: map[string]*Usage{}}
	state := func(generation uint64) *store.State {
		return &store.State{Specs: map[string]store.Entry[*pb.DeploymentSpec]{"demo": {Value: &pb.DeploymentSpec{Generation: generation}}}}
	}
	moved := time.Now().Add(cooldown)
	m.usageOf(t.Context(), state(1), "demo", false).notBefore = moved
	if w := m.usageOf(t.Context(), state(1), "demo", false); w.notBefore != moved {
		t.Error("it does not rest")
	}
	if w := m.usageOf(t.Context(), state(2), "demo", false); !w.notBefore.IsZero() {
		t.Error("it rests though it was deployed again")
	}
}

// A deployment whose steps take long is not idle in the middle of one.
func TestIdle(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		stats := func(context.Context, *pb.Plan) []*pb.StageStats {
			return []*pb.StageStats{{Node: "n-a", Forwards: 3}}
		}
		m := New(Config{Stats: stats})
		plan := &pb.Plan{Epoch: 1, Stages: []*pb.Stage{{Node: "n-a"}}, Forecast: &pb.Forecast{StepSeconds: 60, ForwardSeconds: 60}}
		st := &store.State{Plans: map[string]store.Entry[*pb.Plan]{"demo": {Value: plan}}}
		if m.isIdle(t.Context(), st, "demo") {
			t.Error("idle at once")
		}
		if got := m.Usage["demo"].steps; got != 3 {
			t.Errorf("%d steps, want 3", got)
		}
		<-time.After(idleAfter + time.Minute) // of the bubble
		if m.isIdle(t.Context(), st, "demo") {
			t.Error("idle in the middle of a step")
		}
		<-time.After(time.Minute)
		if !m.isIdle(t.Context(), st, "demo") {
			t.Error("never idle")
		}
	})
}

// What was found before a cordon was lifted, or a link was measured, is looked for again.
func TestShape(t *testing.T) {
	st := &store.State{
		Nodes:   map[string]store.Entry[*pb.NodeRecord]{"n-a": {Revision: 7}},
		Links:   map[string]store.Entry[*pb.LinkRecord]{"n-a": {Revision: 6}},
		Cordons: map[string]store.Entry[*pb.CordonRecord]{"n-a": {Revision: 5}},
	}
	before := fingerprintOf(st)
	delete(st.Cordons, "n-a")
	if fingerprintOf(st) == before {
		t.Error("a lifted cordon changes nothing")
	}
	before = fingerprintOf(st)
	st.Links["n-a"] = store.Entry[*pb.LinkRecord]{Revision: 8}
	if fingerprintOf(st) == before {
		t.Error("another speed of a link changes nothing")
	}
}

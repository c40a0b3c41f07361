// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/distorch/distorch/coordinator/internal/readiness"
	"github.com/distorch/distorch/coordinator/internal/rebalance"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// rated registers a node that holds m1, computes so much faster than others and can load a plan
// beside another.
func (c *cluster) rated(name string, faster float64, change ...func(*pb.NodeRecord)) {
	c.Helper()
	n := nodeRecord(name, 4e9)
	for _, r := range n.Devices[0].Rates {
		r.LinearFlopsPerSecond, r.AttentionFlopsPerSecond, r.ElementwiseBytesPerSecond = faster*r.LinearFlopsPerSecond, faster*r.AttentionFlopsPerSecond, faster*r.ElementwiseBytesPerSecond
	}
	for _, f := range change {
		f(n)
	}
	put(c, store.LinkKey("n-"+name), linkRecord(name))
	put(c, store.HolderKey("m1", "n-"+name), &pb.HolderRecord{Model: "m1", Node: "n-" + name})
	put(c, store.NodeKey("n-"+name), n)
}

// TestRebalance: a plan that is faster since a node joined is loaded beside the one that serves
// and takes its place when it is loaded; one that fails to load is given up.
func TestRebalance(t *testing.T) { simulate(t, testRebalance) }

func testRebalance(t *testing.T) {
	c := newCluster(t)
	put(c, store.ModelKey("m1"), modelRecord("m1", "tiny.safetensors", tiny, tensor.F32))
	c.rated("a", 1)
	co, stop := c.run("one:1")
	<-co.Loaded()
	live := func(s *pb.DeploymentSpec) { s.Rebalance = reconcile.RebalanceLive }
	if _, err := co.Deploy(c.as(identity.RoleOperator), &pb.DeployRequest{Spec: spec("demo", "m1", live)}); err != nil {
		t.Fatal(err)
	}
	loads := func(p *pb.Plan, state pb.Observed_State) {
		for _, s := range p.Stages {
			put(c, store.ObservedKey(store.Observing("demo", p.Beside), s.Node), &pb.Observed{
				Deployment: "demo", DeploymentId: p.DeploymentId, Node: s.Node, Epoch: p.Epoch, Incarnation: s.Incarnation, State: state, Message: "no room",
			})
		}
	}
	loads(c.until("a plan", planned("demo", 1)).Plans["demo"].Value, pb.Observed_READY)
	c.rated("b", 10)
	c.until("a faster node", func(st *store.State) bool {
		return st.Nodes["n-b"].Value != nil && len(st.Observed) > 0
	})
	answer, err := co.Status(c.as(identity.RoleOperator), &pb.StatusRequest{Name: "demo"})
	if err != nil {
		t.Fatal(err)
	}
	if f := answer.Deployments[0].Faster; f == nil || !strings.Contains(f.Text, "on b; the deployment switches when") || f.Nodes[0] != "b" {
		t.Errorf("status says %v", f)
	}

	stop()

	// What a leader does over the next seconds, one look after another.
	leader := c.new("two:1")
	l, err := leader.cfg.Store.Campaign(t.Context(), "two", 0)
	if err != nil {
		t.Fatal(err)
	}
	defer l.Resign(t.Context())
	m := leader.leader.mover(l)
	now := func() *store.State {
		t.Helper()
		st, err := leader.cfg.Store.ReadState(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		return st
	}
	begin := func(epoch uint64) *pb.Plan {
		t.Helper()
		clear(m.Usage) // as if it had rested
		for range 2 {  // rates may waver: once is not enough
			if now().Nexts["demo"].Value != nil {
				t.Fatal("it did not look twice")
			}
			m.Search(t.Context(), now())
		}
		next := now().Nexts["demo"].Value
		if next.GetEpoch() != epoch || !next.Beside || stageNames(next)[0] != "b" {
			t.Fatalf("loaded beside: %v", next)
		}
		return next
	}
	pursue := func() *store.State {
		t.Helper()
		if err := m.Advance(t.Context(), now(), "demo"); err != nil {
			t.Fatal(err)
		}
		return now()
	}
	next := begin(2)
	if st := pursue(); st.Plans["demo"].Value.Epoch != 1 || st.Nexts["demo"].Value == nil {
		t.Error("it did not wait until the plan is loaded")
	}
	loads(next, pb.Observed_FAILED)
	if st := pursue(); st.Plans["demo"].Value.Epoch != 1 || st.Nexts["demo"].Value != nil {
		t.Error("a plan that cannot be loaded is not given up")
	}
	clear(m.Usage)
	for range 3 {
		if m.Search(t.Context(), now()); now().Nexts["demo"].Value != nil {
			t.Fatal("a node that could not load a plan gets the next one, too")
		}
	}
	forgive := func(node string) { // as if it had been long ago
		t.Helper()
		if err := store.Delete(t.Context(), c.store, store.BlameKey(node, next.DeploymentId), 0); err != nil {
			t.Fatal(err)
		}
	}
	forgive("n-b")
	next = begin(3)
	next.Stages = append(next.Stages, now().Plans["demo"].Value.Stages...)
	put(c, store.NextKey("demo"), next)
	loads(next, pb.Observed_READY)
	put(c, store.BlameKey("n-a", "n-b"), &pb.BlameRecord{Node: "n-a", Incarnation: "a1", Peer: "n-b", PeerIncarnation: "b1", Why: "no route"})
	if got, want := readiness.Outage(now(), next), "node a does not reach node b: no route; "; !strings.HasPrefix(got, want) {
		t.Errorf("status of a plan on both says %q", got)
	}
	if st := pursue(); st.Plans["demo"].Value.Epoch != 1 || st.Nexts["demo"].Value != nil {
		t.Error("it moves to nodes that do not reach each other")
	}
	if err := store.Delete(t.Context(), c.store, store.BlameKey("n-a", "n-b"), 0); err != nil {
		t.Fatal(err)
	}
	loads(begin(4), pb.Observed_READY)
	put(c, store.CordonKey("n-b"), &pb.CordonRecord{Name: "b", Drain: true})
	if st := pursue(); st.Plans["demo"].Value.Epoch != 1 || st.Nexts["demo"].Value != nil {
		t.Error("it moves to a node that is drained")
	}
	if err := store.Delete(t.Context(), c.store, store.CordonKey("n-b"), 0); err != nil {
		t.Fatal(err)
	}
	loads(begin(5), pb.Observed_READY)
	st := pursue()
	if p := st.Plans["demo"].Value; p.Epoch != 5 || p.Beside || p.Relieves != 1 || st.Nexts["demo"].Value != nil {
		t.Errorf("the plan that was loaded: %v", p)
	}
	if d := leader.statuses.statusOf(st, "demo"); !d.Ready {
		t.Errorf("not ready at once: %s", d.Message)
	}

	// A node that is drained is left for one that cannot load the plan: less and less often.
	loads(st.Plans["demo"].Value, pb.Observed_READY)
	put(c, store.CordonKey("n-b"), &pb.CordonRecord{Name: "b", Drain: true})
	rest := time.Duration(0)
	for range 4 {
		if w := m.Usage["demo"]; rest > 0 {
			w.RetryAt = time.Time{} // as if it had rested
			forgive("n-a")
		}
		if f := rebalance.DescribeFaster(leader.snapshots.snapshot, now(), leader.statuses.statusOf(now(), "demo")); f == nil || f.Text != "another plan is available: node b is drained, on a; the deployment switches to it as soon as it is loaded" {
			t.Errorf("status says %v", f)
		}
		m.Evacuate(t.Context(), now())
		next := now().Nexts["demo"].Value
		if next == nil || stageNames(next)[0] != "a" {
			t.Fatalf("it does not leave: %v", next)
		}
		loads(next, pb.Observed_FAILED)
		pursue()
		w := m.Usage["demo"]
		longer := w.Backoff
		if longer <= rest {
			t.Errorf("it rests for %v after %v", longer, rest)
		}
		rest = longer
	}
	if m.Evacuate(t.Context(), now()); now().Nexts["demo"].Value != nil {
		t.Error("what failed is loaded again at once")
	}
}

// TestNotWorthIt: a faster plan that does not pay is not computed at every look, and is taken
// when it pays.
func TestNotWorthIt(t *testing.T) { simulate(t, testNotWorthIt) }

func testNotWorthIt(t *testing.T) {
	c := newCluster(t)
	put(c, store.ModelKey("m1"), modelRecord("m1", "tiny.safetensors", tiny, tensor.F32))
	c.rated("a", 1)
	co, stop := c.run("one:1")
	<-co.Loaded()
	live := func(s *pb.DeploymentSpec) { s.Rebalance = reconcile.RebalanceLive }
	if _, err := co.Deploy(c.as(identity.RoleOperator), &pb.DeployRequest{Spec: spec("demo", "m1", live)}); err != nil {
		t.Fatal(err)
	}
	c.loads(c.until("a plan", planned("demo", 1)).Plans["demo"].Value, pb.Observed_READY, "")
	stop()
	c.rated("b", 10, func(n *pb.NodeRecord) { n.LoadBytesPerSecond = 1e4 }) // it reads for minutes

	leader := c.new("two:1")
	steps := uint64(1)
	leader.cfg.Stats = func(context.Context, string, string, *pb.StageStatsRequest) (*pb.StageStatsResponse, error) {
		s := c.until("the plan", planned("demo", 1)).Plans["demo"].Value.Stages[0]
		return &pb.StageStatsResponse{Stages: []*pb.StageStats{{Node: s.Node, Device: s.Device, Blocks: s.Blocks, Forwards: steps}}}, nil
	}
	l, err := leader.cfg.Store.Campaign(t.Context(), "two", 0)
	if err != nil {
		t.Fatal(err)
	}
	defer l.Resign(t.Context())
	m := leader.leader.mover(l)
	look := func() *pb.Plan {
		t.Helper()
		st, err := leader.cfg.Store.ReadState(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		m.Search(t.Context(), st)
		next, err := store.Get(t.Context(), c.store, store.NextKey("demo"))
		if err != nil && !errors.Is(err, store.ErrNotFound) {
			t.Fatal(err)
		}
		return next.Value
	}
	for range 4 {
		if next := look(); next != nil {
			t.Fatalf("it does not pay: %v", next)
		}
	}
	if w := m.Usage["demo"]; w.Declined == nil || w.Confirmations != 2 {
		t.Errorf("found %d times", w.Confirmations)
	}
	steps = 1e9
	if next := look(); stageNames(next)[0] != "b" {
		t.Errorf("it pays, and is not taken: %v", next)
	}
}

// A node may report stages of the previous plan, whose steps must not count.
func TestStatsOfAnotherPlanAreLeftOut(t *testing.T) {
	t.Parallel()
	co := newOffline(Config{Stats: func(context.Context, string, string, *pb.StageStatsRequest) (*pb.StageStatsResponse, error) {
		return &pb.StageStatsResponse{Stages: []*pb.StageStats{{Node: "n-a", Forwards: 3}, {Node: "n-a", Blocks: 2, Forwards: 9}}}, nil
	}})
	if got := co.statuses.stats.stageStats(t.Context(), &pb.Plan{Stages: []*pb.Stage{{Node: "n-a"}}}); len(got) != 1 || got[0].Forwards != 3 {
		t.Errorf("got the statistics %v", got)
	}
}

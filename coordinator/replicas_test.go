// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"testing"

	"github.com/distorch/distorch/coordinator/endpoint"
	"github.com/distorch/distorch/coordinator/internal/health"
	"github.com/distorch/distorch/coordinator/internal/quarantine"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// newReplicaCluster returns a cluster with the cache entry demo, which a run holds on node a.
func newReplicaCluster(t *testing.T) (c *cluster, co *Coordinator, stop func()) {
	c = newCluster(t)
	put(c, store.ModelKey("m1"), modelRecord("m1", "tiny.safetensors", tiny, tensor.F32))
	c.rated("a", 1)
	put(c, store.SpecKey("demo"), spec("demo", "m1", func(s *pb.DeploymentSpec) { s.Id, s.Generation, s.Client = "id-demo", 1, "comfy" }))
	co, stop = c.run("one:1")
	c.hold(co, "comfy", "demo")
	c.loads(c.until("a plan", planned("demo", 1)).Plans["demo"].Value, pb.Observed_READY, "")
	return c, co, stop
}

// claimWith stores another coordinator's claim on demo.
func (c *cluster) claimWith(d *pb.Demand) {
	put(c, store.ClaimKey("demo", "other"), &pb.ClaimRecord{Clients: []string{"comfy"}, Demand: d})
}

func longQueue() *pb.Demand { return &pb.Demand{Ready: 8, Expected: 1 << 24, AnyClass: true} }

func TestRefusingReplicaIsRemoved(t *testing.T) { simulate(t, testRefusingReplicaIsRemoved) }

func testRefusingReplicaIsRemoved(t *testing.T) {
	c, co, _ := newReplicaCluster(t)
	c.rated("b", 1)
	c.claimWith(longQueue())
	plan := c.until("a replica", func(st *store.State) bool { return len(st.Plans["demo"].Value.Stages) == 2 }).Plans["demo"].Value
	co.Blame(endpoint.Blame{Node: "n-b", Incarnation: plan.Stages[1].Incarnation, Why: "an operation is missing", Deployment: plan.DeploymentId})
	st := c.until("no replica", func(st *store.State) bool { return len(st.Plans["demo"].Value.Stages) == 1 })
	if quarantine.InForce(st, health.Key{Node: "n-b"}) || st.Plans["demo"].Value.Epoch != plan.Epoch {
		t.Error("the refusal affects more than the replica")
	}
}

// A faster plan takes over only when its deployment is idle, so it must not hold a PC during a queue.
func TestFasterPlanGivesWayToReplicas(t *testing.T) { simulate(t, testFasterPlanGivesWayToReplicas) }

func testFasterPlanGivesWayToReplicas(t *testing.T) {
	c, _, stop := newReplicaCluster(t)
	stop()
	c.rated("b", 10)
	leader := c.new("two:1")
	l, err := leader.cfg.Store.Campaign(t.Context(), "two", 0)
	if err != nil {
		t.Fatal(err)
	}
	defer l.Resign(t.Context())
	m := leader.leader.mover(l)
	now := func() *store.State {
		st, err := leader.cfg.Store.ReadState(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		return st
	}
	hasNextWith := func(d *pb.Demand) bool {
		c.claimWith(d)
		for range 3 {
			m.Search(t.Context(), now())
		}
		if st := now(); st.Nexts["demo"].Value != nil {
			if err := m.Advance(t.Context(), st, "demo"); err != nil {
				t.Fatal(err)
			}
		}
		return now().Nexts["demo"].Value != nil
	}
	if hasNextWith(longQueue()) || now().Plans["demo"].Value.Spent != 0 {
		t.Error("a move began during a queue")
	}
	if !hasNextWith(nil) {
		t.Fatal("no move began after the queue")
	}
	if !hasNextWith(&pb.Demand{Ready: 2, Expected: 2}) {
		t.Error("the move was abandoned for a demand that repays no replica")
	}
	if hasNextWith(longQueue()) {
		t.Error("the move holds node b during the next queue")
	}
	if effects := reconcile.Step(leader.snapshots.snapshot(now())); len(effects) != 1 || len(effects[0].Plan.Replicas) != 1 {
		t.Errorf("node b gets no replica: %+v", effects)
	}
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/coordinator/internal/quarantine"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// displaced has a deployment that has moved from its first node, which is gone, to the other one.
// start registers the first node again.
func displaced(t *testing.T) (c *cluster, co *Coordinator, stop func(), start func(incarnation string)) {
	c = newCluster(t)
	put(c, store.ModelKey("m1"), modelRecord("m1", "tiny.safetensors", tiny, tensor.F32))
	c.rated("a", 1)
	c.rated("b", 2)
	co, stop = c.run("one:1")
	if _, err := co.Deploy(c.as(identity.RoleOperator), &pb.DeployRequest{Spec: spec("demo", "m1", byLayers)}); err != nil {
		t.Fatal(err)
	}
	c.until("a plan on b", placedOnNode("b"))
	c.remove("n-b")
	c.until("a plan on a", placedOnNode("a"))
	return c, co, stop, func(incarnation string) {
		c.rated("b", 2, func(n *pb.NodeRecord) { n.Incarnation = incarnation })
	}
}

func (c *cluster) remove(node string) {
	if err := store.Delete(c.Context(), c.store, store.NodeKey(node), 0); err != nil {
		c.Fatal(err)
	}
}

func placedOnNode(name string) func(*store.State) bool {
	return func(st *store.State) bool {
		return slices.Equal(clusterstate.PlanNodes(st.Plans["demo"].Value), []string{name})
	}
}

// The former plan survives the coordinator, and the return waits for the end of a run.
func TestReturnWaitsForIdle(t *testing.T) { simulate(t, testReturnWaitsForIdle) }

func testReturnWaitsForIdle(t *testing.T) {
	c, co, stop, start := displaced(t)
	answer, err := co.Status(c.as(identity.RoleOperator), &pb.StatusRequest{Name: "demo"})
	if err != nil {
		t.Fatal(err)
	}
	if got := answer.Deployments[0].GetFormer().GetText(); got != "it returns to its former plan on b later: node b is missing" {
		t.Errorf("status says %q", got)
	}
	stop()
	start("b2")

	leader := c.new("two:1")
	local, remote := false, uint32(0)
	leader.leader.inUse = func(string, time.Duration) bool { return local }
	leader.cfg.Stats = func(context.Context, string, string, *pb.StageStatsRequest) (*pb.StageStatsResponse, error) {
		return &pb.StageStatsResponse{Stages: []*pb.StageStats{{Node: "n-a", Device: "cpu", Blocks: 8, OpenRuns: remote}}}, nil
	}
	l, err := leader.cfg.Store.Campaign(t.Context(), "two", 0)
	if err != nil {
		t.Fatal(err)
	}
	defer l.Resign(t.Context())
	m := leader.leader.mover(l)
	check := func() *pb.Plan {
		m.ReturnToFormer(t.Context(), c.until("the state", planned("demo", 1)))
		return c.until("the state", planned("demo", 1)).Plans["demo"].Value
	}
	for i, use := range []struct {
		local  bool
		remote uint32
	}{{true, 0}, {true, 0}, {false, 1}, {false, 1}, {false, 0}, {true, 0}, {false, 0}} {
		if local, remote = use.local, use.remote; check().GetEpoch() != 2 {
			t.Fatalf("it moved at check %d, in the middle of an image", i)
		}
	}
	if p := check(); p.GetEpoch() != 3 || p.Stages[0].Incarnation != "b2" || p.Former != nil {
		t.Errorf("idle at two checks, it has epoch %d on %v", p.GetEpoch(), clusterstate.PlanNodes(p))
	}
}

// The leader returns by itself, and status shows a node that is on hold.
func TestReturnAndHold(t *testing.T) { simulate(t, testReturnAndHold) }

func testReturnAndHold(t *testing.T) {
	c, co, _, start := displaced(t)
	start("b2")
	c.until("the return", placedOnNode("b"))

	// The detector is fed directly, with times of its own, so that the test depends on no clock.
	st := co.state.Latest()
	held := newOffline(Config{})
	for i, incarnation := range []string{"1", "2", "3", "4"} {
		cluster := quarantine.Cluster(st)
		cluster.Nodes["n-b"] = incarnation
		held.monitor.Now = func() time.Time { return time.Now().Add(time.Hour + time.Duration(i)*2*time.Second) }
		held.monitor.Detect(t.Context(), cluster)
	}
	held.monitor.Now = time.Now
	d := held.statuses.statusOf(st, "demo")
	if len(d.Quarantines) != 1 || d.Quarantines[0].Kind != "flapping" || !strings.HasPrefix(d.Quarantines[0].Reason, "node b ") || !held.monitor.FlappingSet()["n-b"] {
		t.Errorf("status has the quarantines %v", d.Quarantines)
	}
}

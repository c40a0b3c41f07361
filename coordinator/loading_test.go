// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/coordinator/internal/monitor"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// TestNodeLostWhileItLoads: the deployment is placed without it, though no forward is there to
// miss it, and its lease lives.
func TestNodeLostWhileItLoads(t *testing.T) { simulate(t, testNodeLostWhileItLoads) }

func testNodeLostWhileItLoads(t *testing.T) {
	c := newCluster(t)
	put(c, store.ModelKey("m1"), modelRecord("m1", "tiny.safetensors", tiny, tensor.F32))
	c.join("m1", map[string]float64{"a": 4e9, "b": 4e9, "c": 4e9})
	co, l := c.new("one:1"), newLine()
	l.serve(co)
	c.start(co)
	if _, err := co.Deploy(c.as(identity.RoleOperator), &pb.DeployRequest{Spec: spec("demo", "m1", byLayers)}); err != nil {
		t.Fatal(err)
	}
	st := c.until("a plan", planned("demo", 1))
	first := st.Plans["demo"].Value
	if got := monitor.Loaders(st); len(got) != len(store.Seats(first)) {
		t.Errorf("%d nodes are called, the plan has %v", len(got), clusterstate.PlanNodes(first))
	}
	lost := first.Stages[0]
	l.cut(lost.Node)
	next := c.until("the next plan", planned("demo", 2)).Plans["demo"].Value
	if len(next.Stages) == 0 || slices.Contains(clusterstate.PlanNodes(next), lost.NodeName) {
		t.Errorf("node %s is lost, and the plan has %v", lost.NodeName, clusterstate.PlanNodes(next))
	}
	c.loads(next, pb.Observed_READY, "")
	c.until("nobody to call", func(st *store.State) bool { return len(monitor.Loaders(st)) == 0 })
}

// TestCutOffWhileNodesLoad: the time in which a coordinator heard nobody counts against nobody.
func TestCutOffWhileNodesLoad(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	put(c, store.ModelKey("m1"), modelRecord("m1", "tiny.safetensors", tiny, tensor.F32))
	c.join("m1", map[string]float64{"a": 4e9, "b": 4e9})
	co, _ := c.run("one:1")
	if _, err := co.Deploy(c.as(identity.RoleOperator), &pb.DeployRequest{Spec: spec("demo", "m1")}); err != nil {
		t.Fatal(err)
	}
	st := c.until("a plan", planned("demo", 1))
	synctest.Test(t, func(t *testing.T) {
		watcher, l := newOffline(Config{}), newLine().cut("n-a").cut("n-b")
		watcher.state.Set(st)
		l.serve(watcher)
		go watcher.monitor.WatchLoaders(t.Context())
		<-time.After(2 * monitor.LoaderTimeout)
		for _, n := range []string{"n-a", "n-b"} {
			if n != monitor.Loaders(st)[0].Id {
				l.down.Delete(n)
			}
		}
		if <-time.After(monitor.LoaderTimeout - monitor.LoaderProbeInterval); len(watcher.monitor.Reports) > 0 {
			t.Error("a node is suspected for the coordinator's absence")
		}
		if <-time.After(3 * monitor.LoaderProbeInterval); len(watcher.monitor.Reports) == 0 {
			t.Error("a node that stays silent is not suspected")
		}
	})
}

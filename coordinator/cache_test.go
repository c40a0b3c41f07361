// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/distorch/distorch/coordinator/internal/modelcache"
	"github.com/distorch/distorch/coordinator/view"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// newCacheCluster has one node that holds one model, and stored cache entries of that model.
func newCacheCluster(t *testing.T, entries ...string) *cluster {
	t.Helper()
	c := newCluster(t)
	put(c, store.ModelKey("m"), modelRecord("m", "flux.safetensors", dev, tensor.BF16))
	c.join("m", map[string]float64{"a": 30e9})
	for _, name := range entries {
		put(c, store.SpecKey(name), spec(name, "m", func(s *pb.DeploymentSpec) { s.Id, s.Generation, s.Client = "id-"+name, 1, "comfy" }))
	}
	return c
}

// hold starts a request of a client's run, which lasts until the result is called.
func (c *cluster) hold(co *Coordinator, client, entry string) (endRun func()) {
	c.Helper()
	release, err := co.Hold(OnBehalf(c.Context(), client), entry, "run", false)
	if err != nil {
		c.Fatal(err)
	}
	return func() {
		release()
		co.EndRun(client, "run")
	}
}

func isAt(entry, location string) func(*store.State) bool {
	return func(st *store.State) bool {
		return st.Plans[entry].Value != nil && modelcache.LocationOf(st, entry) == location
	}
}

func TestClaimsOfAllCoordinatorsCount(t *testing.T) { simulate(t, testClaimsOfAllCoordinatorsCount) }

func testClaimsOfAllCoordinatorsCount(t *testing.T) {
	c := newCacheCluster(t, "x", "y")
	leader, _ := c.run("one:1")
	endRun := c.hold(leader, "den", "x")
	c.until("x is placed", isAt("x", view.OnGPU))
	follower, stop := c.run("two:1")
	c.hold(follower, "attic", "x")
	endRun()
	c.hold(leader, "den", "y")
	st := c.until("y waits for the follower's client", func(st *store.State) bool {
		return st.Plans["y"].Value.GetEviction().GetReason() == "deployment x is in use by client attic"
	})
	if st.Plans["x"].Value.GetEpoch() != 1 {
		t.Errorf("x has moved to epoch %d", st.Plans["x"].Value.GetEpoch())
	}
	stop()
	if st := c.until("y is placed", isAt("y", view.OnGPU)); modelcache.LocationOf(st, "x") != view.Unloaded {
		t.Error("x is still loaded")
	}
}

// Earlier releases stored plans for clients' deployments, and placed them again at boot.
func TestStoredEntriesAreNotLoadedAtBoot(t *testing.T) {
	t.Parallel()
	c := newCacheCluster(t, "loaded", "refused", "unplaced")
	plan := func(name string) *pb.Plan {
		return &pb.Plan{Deployment: name, DeploymentId: "id-" + name, Generation: 1, Epoch: 4, Model: "m"}
	}
	loaded, refused := plan("loaded"), plan("refused")
	loaded.Stages = []*pb.Stage{{Node: "n-a", NodeName: "a", Incarnation: "before the boot", Device: "cpu", Blocks: 57}}
	refused.Infeasible = "no room"
	put(c, store.PlanKey("loaded"), loaded)
	put(c, store.PlanKey("refused"), refused)
	co := c.new("one:1")
	put(c, store.ClaimKey("loaded", co.cache.Self), &pb.ClaimRecord{Clients: []string{"comfy"}, Process: "before the boot"})
	c.start(co)
	c.until("both are unloaded", func(st *store.State) bool {
		return st.Plans["loaded"].Value.GetEviction() != nil && st.Plans["refused"].Value.GetEviction() != nil
	})
	operator := c.as(identity.RoleOperator)
	all, err := co.Status(operator, &pb.StatusRequest{})
	if err != nil || len(all.Deployments) != 3 {
		t.Fatalf("%v, %v", all, err)
	}
	for _, d := range all.Deployments {
		if view.CacheState(d) != view.Evicted || !strings.HasPrefix(d.Message, "unloaded until its next use: ") {
			t.Errorf("%s: %v, %q", d.Spec.Name, d.Cache, d.Message)
		}
	}
	if _, err := co.Status(operator, &pb.StatusRequest{Name: "refused", Load: true}); err != nil {
		t.Fatal(err)
	}
	placed := c.until("it loads on its next use", isAt("refused", view.OnGPU))
	for changed := co.Changed(); co.state.Latest().Revision < placed.Revision; changed = co.Changed() {
		<-changed
	}
	if levels := co.Levels().Deployments; len(levels) != 1 || levels[0].Name != "refused" {
		t.Errorf("the metrics list %v", levels)
	}
}

// Programs of earlier releases deploy and then poll Status without its field load.
func TestOperatorsDeployLoadsAnEntry(t *testing.T) {
	t.Parallel()
	for _, ifChanged := range []bool{false, true} {
		t.Run(fmt.Sprint("ifChanged=", ifChanged), func(t *testing.T) {
			simulate(t, func(t *testing.T) {
				c := newCacheCluster(t)
				co, _ := c.run("one:1")
				made, err := co.Deploy(OnBehalf(t.Context(), "comfy"), &pb.DeployRequest{Spec: spec("x", "m")})
				if err != nil {
					t.Fatal(err)
				}
				again, err := co.Deploy(c.as(identity.RoleOperator), &pb.DeployRequest{Spec: made.Spec, IfChanged: ifChanged})
				if err != nil || again.Spec.Client != "comfy" {
					t.Fatalf("%v, %v", again, err)
				}
				c.until("x is placed", isAt("x", view.OnGPU))
			})
		})
	}
}

func TestEvictionLosesToANewClaim(t *testing.T) {
	t.Parallel()
	c := newCacheCluster(t, "x", "y")
	co := c.new("one:1")
	l, err := co.cfg.Store.Campaign(t.Context(), "one:1", modelcache.ClaimTTL)
	if err != nil {
		t.Fatal(err)
	}
	defer l.Resign(t.Context())
	read := func() *store.State { return c.until("the state", func(*store.State) bool { return true }) }
	claim := &pb.ClaimRecord{Clients: []string{"den"}}
	put(c, store.ClaimKey("x", "other"), claim)
	if err := errors.Join(co.leader.reconcile(t.Context(), l, read()), store.Delete(t.Context(), c.store, store.ClaimKey("x", "other"), 0)); err != nil {
		t.Fatal(err)
	}
	put(c, store.ClaimKey("y", "other"), claim)
	decided := read() // x is idle, so it is evicted for y
	put(c, store.ClaimKey("x", "other"), claim)
	if err := co.leader.reconcile(t.Context(), l, decided); !errors.Is(err, store.ErrConflict) {
		t.Errorf("the eviction of an entry that was claimed meanwhile: %v", err)
	}
	if st := read(); modelcache.LocationOf(st, "x") != view.OnGPU || modelcache.LocationOf(st, "y") != view.Unloaded {
		t.Errorf("x is in location %s, y in %s", modelcache.LocationOf(st, "x"), modelcache.LocationOf(st, "y"))
	}
}

func TestOldestUnloadedEntriesAreRemoved(t *testing.T) {
	simulate(t, testOldestUnloadedEntriesAreRemoved)
}

func testOldestUnloadedEntriesAreRemoved(t *testing.T) {
	var names []string
	for i := range modelcache.MaxUnloaded + 2 {
		names = append(names, fmt.Sprint("e", i))
	}
	c := newCacheCluster(t, names...)
	c.run("one:1")
	st := c.until("two are removed", func(st *store.State) bool { return len(st.Specs) == modelcache.MaxUnloaded })
	if st.Specs["e0"].Value != nil || st.Specs["e1"].Value != nil {
		t.Error("the oldest entries are still stored")
	}
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package migrate

import (
	"context"
	"errors"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/internal/base/network"
	"github.com/distorch/distorch/internal/base/protocol"
	"github.com/distorch/distorch/internal/base/storageversion"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/flux"
	"github.com/distorch/distorch/model/graph/wire"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/test/support/memnet"
	"github.com/distorch/distorch/transport/identity"
)

// cluster is an etcd of storage version 1 on an in-memory network. It has the record of the model "m".
type cluster struct {
	t      *testing.T
	dir    identity.Dir
	ca     *identity.CA
	etcd   *store.Embedded
	store  *store.Store
	model  *pb.ModelRecord
	digest string // of the model's graph
}

func simulate(t *testing.T, test func(*testing.T, *cluster)) {
	synctest.Test(t, func(t *testing.T) {
		c := &cluster{t: t}
		var err error
		c.dir, err = identity.OpenDir(t.TempDir())
		must(t, err)
		c.ca, err = c.dir.InitCluster(time.Now())
		must(t, err)
		c.start(0)
		defer c.stop()
		g := flux.Model{Channels: 4, Hidden: 128, Heads: 4, MLP: 512, Context: 64, Vector: 32, Double: 1, Single: 1, Axes: []int64{8, 12, 12}}.Build(arch.Options{})
		c.model = &pb.ModelRecord{Id: "m", Architecture: "flux", Graph: wire.ToProto(g)}
		c.digest, err = wire.Digest(g)
		must(t, err)
		put(c, store.ModelKey("m"), c.model)
		test(t, c)
	})
}

func (c *cluster) start(quotaBytes int64) {
	ctx := network.With(c.t.Context(), new(memnet.Network))
	_, err := c.dir.Ensure(c.ca, identity.SlotEtcd, identity.Subject{Role: identity.RoleEtcd, Name: "etcd"}, time.Now())
	must(c.t, err)
	creds, err := c.dir.Ensure(c.ca, identity.SlotCoordinator, identity.Subject{Role: identity.RoleCoordinator, Name: "coordinator"}, time.Now())
	must(c.t, err)
	c.etcd, err = store.StartEmbedded(ctx, store.EmbeddedConfig{
		Dir: filepath.Join(c.dir.Path(), "etcd"), Address: "127.0.0.1:0", PeerAddress: "127.0.0.1:0", Cluster: c.ca.Cluster(), Volatile: true, QuotaBytes: quotaBytes,
		CertFile: c.dir.CertFile(identity.SlotEtcd), KeyFile: c.dir.KeyFile(identity.SlotEtcd), CAFile: c.dir.CAFile(),
	})
	must(c.t, err)
	c.store, err = store.Open(ctx, store.Config{
		Endpoints: c.etcd.Endpoints(), TLS: creds.ClientTLS(identity.ALPNControl, identity.Expect{Roles: []identity.Role{identity.RoleEtcd}}),
	})
	must(c.t, err)
}

func (c *cluster) stop() { must(c.t, errors.Join(c.store.Close(), c.etcd.Close())) }

func put[T proto.Message](c *cluster, key store.Key[T], value T) int64 {
	c.t.Helper()
	revision, err := store.Put(c.t.Context(), c.store, key, value)
	must(c.t, err)
	return revision
}

func (c *cluster) migration(self string) State {
	return State{Store: c.store, Self: self, Release: "v2", Log: quiet}
}

func oldPlan(deployment string) *pb.Plan {
	return &pb.Plan{Deployment: deployment, Model: "m", Epoch: 3, Stages: []*pb.Stage{{Node: "n", Blocks: 2}}, Forecast: &pb.Forecast{StepSeconds: 2}}
}

// expect checks the version, and that the plans of the deployments have gained only the digest and the
// time of one forward.
func (c *cluster) expect(when string, version int, deployments ...string) {
	c.t.Helper()
	if r, err := c.store.Storage().Read(c.t.Context(), storageversion.Current); err != nil || r.Version != version || r.IsMigrating {
		c.t.Errorf("%s: the record is %+v (%v), want version %d", when, r, err, version)
	}
	for _, name := range deployments {
		want := oldPlan(name)
		want.Graph, want.Forecast.ForwardSeconds = c.digest, 2
		if got, err := store.Get(c.t.Context(), c.store, store.PlanKey(name)); err != nil || !proto.Equal(got.Value, want) {
			c.t.Errorf("%s: the plan is %v (%v), want %v", when, got.Value, err, want)
		}
	}
}

// spyContext calls a function before each request to etcd, when the store derives the request's deadline.
type spyContext struct {
	context.Context
	beforeRequest func()
}

func (s spyContext) Deadline() (time.Time, bool) {
	s.beforeRequest()
	return s.Context.Deadline()
}

func (c *cluster) revision() int64 {
	list, err := store.List(c.t.Context(), c.store, store.Nodes())
	must(c.t, err)
	return list.Revision
}

func TestStateSurvivesAKillAfterEachWrite(t *testing.T) {
	const writes = 4 // the record, two plans and the record
	for limit := range int64(writes + 1) {
		simulate(t, func(t *testing.T, c *cluster) {
			put(c, store.PlanKey("a"), oldPlan("a"))
			before := put(c, store.PlanKey("b"), oldPlan("b"))
			ctx, kill := context.WithCancel(t.Context())
			defer kill()
			err := c.migration("one").Start(spyContext{ctx, func() {
				if c.revision() == before+limit {
					kill()
				}
			}})
			if got := c.revision() - before; err == nil || got != limit {
				t.Fatalf("killed after %d writes: %d were made, with the error %v", limit, got, err)
			}
			must(t, c.migration("one").Start(t.Context()))
			c.expect("after the next start", storageversion.Current, "a", "b")
			if got := c.revision() - before; got != writes {
				t.Errorf("killed after %d writes: both starts made %d, want %d", limit, got, writes)
			}
		})
	}
}

func TestVersionRisesWithTheLastCoordinator(t *testing.T) {
	simulate(t, func(t *testing.T, c *cluster) {
		for _, id := range []string{"one", "two", "three"} {
			put(c, store.CoordinatorKey(id), &pb.CoordinatorRecord{Id: id})
		}
		for _, upgrade := range []struct {
			id      string
			version int
		}{{"one", 1}, {"two", 1}, {"three", storageversion.Current}} {
			put(c, store.PlanKey(upgrade.id), oldPlan(upgrade.id)) // by an older leader
			must(t, c.migration(upgrade.id).Start(t.Context()))
			c.expect("after the upgrade of "+upgrade.id, upgrade.version, upgrade.id)
			put(c, store.CoordinatorKey(upgrade.id), &pb.CoordinatorRecord{Id: upgrade.id, Protocol: protocol.Version})
		}
	})
}

func TestVersionRisesWhenTheOlderCoordinatorIsRemoved(t *testing.T) {
	simulate(t, func(t *testing.T, c *cluster) {
		put(c, store.CoordinatorKey("old"), &pb.CoordinatorRecord{Id: "old"})
		must(t, c.migration("one").Start(t.Context()))
		done := make(chan struct{})
		go func() { c.migration("one").Run(t.Context()); close(done) }()
		put(c, store.PlanKey("a"), oldPlan("a"))
		time.Sleep(retryInterval + time.Second)
		c.expect("beside the older coordinator", 1, "a")
		put(c, store.PlanKey("b"), oldPlan("b"))
		must(t, store.Delete(t.Context(), c.store, store.CoordinatorKey("old"), 0))
		<-done
		c.expect("after its removal", storageversion.Current, "a", "b")
	})
}

func TestMigrationKeepsAPlanThatALeaderWritesMeanwhile(t *testing.T) {
	simulate(t, func(t *testing.T, c *cluster) {
		replaced := oldPlan("a")
		replaced.Epoch--
		put(c, store.PlanKey("a"), replaced)
		requests := 0
		must(t, addPlanGraphs(spyContext{t.Context(), func() {
			if requests++; requests == 2 { // after the listing
				put(c, store.PlanKey("a"), oldPlan("a"))
			}
		}}, c.store))
		c.expect("after the conflict", 1, "a")
	})
}

func TestPlansOfAnUnknownGraphAreUnchanged(t *testing.T) {
	simulate(t, func(t *testing.T, c *cluster) {
		put(c, store.PlanKey("older-than-its-model"), oldPlan("older-than-its-model"))
		put(c, store.ModelKey("m"), c.model)
		put(c, store.ModelKey("no-graph"), &pb.ModelRecord{Id: "no-graph"})
		put(c, store.PlanKey("no-graph"), &pb.Plan{Model: "no-graph"})
		put(c, store.PlanKey("no-record"), &pb.Plan{Model: "gone"})
		put(c, store.PlanKey("recorded"), &pb.Plan{Model: "m", Recorded: &pb.RecordedModel{}})
		put(c, store.NextKey("next"), oldPlan("next"))
		before := put(c, store.PlanKey("current"), &pb.Plan{Model: "m", Graph: "another"})
		must(t, addPlanGraphs(t.Context(), c.store))
		if got := c.revision() - before; got != 0 {
			t.Errorf("%d plans were written", got)
		}
	})
}

func TestFullEtcdDoesNotStopTheCoordinator(t *testing.T) {
	simulate(t, func(t *testing.T, c *cluster) {
		put(c, store.PlanKey("a"), oldPlan("a"))
		c.stop()
		c.start(1)
		must(t, c.migration("one").Start(t.Context()))
		c.expect("while etcd is full", 1)
		c.stop()
		c.start(0)
		c.migration("one").Run(t.Context())
		c.expect("with a larger quota", storageversion.Current, "a")
	})
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"log/slog"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/ha"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// newer is a hyper-parameter that this build does not know: a record that has it
// keeps its graph.
const newer = "of_a_newer_build"

// openState opens the cluster's state in the etcd at urls, to be closed.
func openState(t testing.TB, cfg *config.Config, urls []string) *store.Store {
	t.Helper()
	c := Coordinator{Config: cfg, Dir: openDir(t, cfg.DataDir), Log: slog.New(slog.DiscardHandler)}
	_, creds, err := c.identities(time.Now())
	if err != nil {
		t.Fatal(err)
	}
	k, err := ha.NewMembership(c.Dir, creds, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	st, err := c.openStore(testContext(t), k, urls)
	if err != nil {
		t.Fatal(err)
	}
	return st
}

// changeModel writes the demo model's record, with the cluster's etcd at urls.
func changeModel(t *testing.T, cfg *config.Config, urls []string, change func(*pb.ModelRecord)) {
	t.Helper()
	st := openState(t, cfg, urls)
	defer st.Close()
	all, err := st.ReadState(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	for _, e := range all.Models {
		if e.Value.Name == "demo.safetensors" {
			r := proto.CloneOf(e.Value)
			change(r)
			if _, err := store.Update(t.Context(), st, store.ModelKey(r.Id), r, e.Revision); err != nil {
				t.Fatal(err)
			}
			return
		}
	}
	t.Fatalf("no demo model among %d", len(all.Models))
}

// A data folder of a build that had another constant in a graph gives, after the
// upgrade of its coordinator, the bits of a fresh folder; the agent that runs on
// loads its stage anew.
func TestCorrectedGraphReachesTheCluster(t *testing.T) {
	simulate(t, testCorrectedGraphReachesTheCluster)
}

func testCorrectedGraphReachesTheCluster(t *testing.T) {
	cfg := testConfig(t.TempDir())
	co := startCoordinator(t, cfg)
	conn := operator(t, co)
	startAgent(t, "a", token(t, conn), t.TempDir())
	deploy(t, conn)
	fresh := await(t, conn, "a fresh folder", ready)
	want, _, err := runForward(t, conn)
	if err != nil {
		t.Fatal(err)
	}

	cluster, err := co.dir.Cluster()
	if err != nil {
		t.Fatal(err)
	}
	changeModel(t, cfg, cluster.Etcd, func(r *pb.ModelRecord) {
		r.HyperParameters[newer] = "1"
		for _, run := range r.Graph.Runs {
			for _, n := range run.Block.Nodes {
				if n.Attrs.GetEps() > 0 {
					n.Attrs.Eps = 1e-3
				}
			}
		}
	})
	former := await(t, conn, "the changed graph", func(s *pb.DeploymentStatus) bool { return s.Ready && s.Plan.Graph != fresh.Plan.Graph })
	if got, _, err := runForward(t, conn); err != nil || string(got) == string(want) {
		t.Fatalf("another constant in the graph gives the same bits (%v)", err)
	}
	co.stop()

	cfg.Coordinator.Listen, cfg.Coordinator.Etcd.ClientListen = co.address, strings.TrimPrefix(cluster.Etcd[0], "https://")
	asWritten(t, cfg)
	conn = operator(t, startCoordinator(t, cfg))
	s := await(t, conn, "this build's graph", func(s *pb.DeploymentStatus) bool { return s.Ready && s.Plan.Epoch > former.Plan.Epoch })
	if s.Plan.Graph != fresh.Plan.Graph {
		t.Errorf("the plan is for the graph %s, a fresh folder's for %s", s.Plan.Graph, fresh.Plan.Graph)
	}
	if got, _, err := runForward(t, conn); err != nil || string(got) != string(want) {
		t.Errorf("after the upgrade the bits are not those of a fresh folder (%v)", err)
	}
}

// asWritten leaves the record of a stopped cluster as the former build wrote it.
func asWritten(t *testing.T, cfg *config.Config) {
	t.Helper()
	c := Coordinator{Config: cfg, Dir: openDir(t, cfg.DataDir), Log: slog.New(slog.DiscardHandler), Volatile: true}
	ca, creds, err := c.identities(time.Now())
	if err != nil {
		t.Fatal(err)
	}
	k, err := ha.NewMembership(c.Dir, creds, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	etcd, stop, err := c.etcd(testContext(t), ca, k)
	if err != nil {
		t.Fatal(err)
	}
	changeModel(t, cfg, c.localEtcd(etcd, k), func(r *pb.ModelRecord) { delete(r.HyperParameters, newer) })
	if err := stop(); err != nil {
		t.Fatal(err)
	}
}

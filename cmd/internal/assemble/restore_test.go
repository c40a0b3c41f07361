// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"bytes"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/distorch/distorch/agent/directory"
	"github.com/distorch/distorch/cmd/internal/backup"
	"github.com/distorch/distorch/cmd/internal/revocation"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/identity"
)

// TestNodesBringBackRemovals restores a backup on a new machine, where only a node knows of a
// later removal.
func TestNodesBringBackRemovals(t *testing.T) { simulate(t, testNodesBringBackRemovals) }

func testNodesBringBackRemovals(t *testing.T) {
	ctx, quiet := testContext(t), slog.New(slog.DiscardHandler)
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	durable := func(c *Coordinator) { c.Volatile = false }
	cfg := testConfig(t.TempDir())
	co := startCoordinator(t, cfg, durable)
	conn := operator(t, co)
	soldDir, denCfg := openDir(t, t.TempDir()), testConfig(t.TempDir())
	must(JoinCluster(ctx, soldDir, token(t, conn), "sold"))
	must(JoinCluster(ctx, openDir(t, denCfg.DataDir), token(t, conn), "den"))
	sold, err := soldDir.Load(identity.SlotNode)
	must(err)
	soldID := sold.Self().ID
	co.stop()
	var file bytes.Buffer
	_, err = backup.Write(ctx, co.dir, "test", time.Now(), &file, quiet)
	must(err)

	cluster, err := co.dir.Cluster()
	must(err)
	cfg.Coordinator.Listen, cfg.Coordinator.Etcd.ClientListen = co.address, strings.TrimPrefix(cluster.Etcd[0], "https://")
	co = startCoordinator(t, cfg, durable)
	_, err = pb.NewControlClient(operator(t, co)).RemoveNode(ctx, &pb.RemoveNodeRequest{Name: "sold"})
	must(err)
	den := startAgentWith(t, "den", "", denCfg)
	awaitRemoval := func(dir identity.Dir) *pb.RemovedRecord {
		t.Helper()
		for deadline := time.Now().Add(time.Minute); time.Now().Before(deadline); <-time.After(20 * time.Millisecond) {
			if r := (&revocation.List{Dir: dir, Log: quiet}).Saved()[soldID]; r != nil {
				return r
			}
		}
		t.Fatalf("%s does not know of the removal", dir.Path())
		return nil
	}
	record := awaitRemoval(den.dir)
	den.stop()
	co.stop()

	cfg.DataDir = t.TempDir()
	fresh := openDir(t, cfg.DataDir)
	staged, err := backup.Stage(ctx, &file, fresh, quiet)
	must(err)
	if !slices.Contains(staged.Access.Nodes, "sold") {
		t.Fatalf("the backup admits %v, want sold among them", staged.Access.Nodes)
	}
	_, err = staged.Adopt(fresh, time.Now())
	must(err)
	co = startCoordinator(t, cfg, durable)
	denCreds, err := den.dir.Load(identity.SlotNode)
	must(err)
	isInForce := func(id string) bool {
		t.Helper()
		ids, err := directory.ReportRemovals(ctx, denCreds, []string{co.address}, revocation.Removals{id: record})
		must(err)
		return len(ids) > 0
	}
	if isInForce(denCreds.Self().ID) {
		t.Error("the record of one node removes another")
	}
	den = startAgentWith(t, "den", "", denCfg)
	awaitRemoval(fresh)
	if _, err := directory.Ask(ctx, sold, []string{co.address}); err == nil {
		t.Error("the coordinator answers the removed node")
	}
	den.stop()

	must(JoinAgain(ctx, soldDir, token(t, operator(t, co))))
	if isInForce(soldID) {
		t.Error("an old record removes a node that has joined again")
	}
}

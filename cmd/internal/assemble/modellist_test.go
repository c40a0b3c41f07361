// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/distorch/distorch/model/naming"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// listedModels returns the names of the cluster's models and LoRAs, in the coordinator's order.
func listedModels(t *testing.T, conn *grpc.ClientConn) (names []string) {
	t.Helper()
	all, err := pb.NewControlClient(conn).ListModels(t.Context(), &pb.ListModelsRequest{})
	if err != nil {
		t.Fatal(err)
	}
	for _, m := range all.Models {
		names = append(names, m.Record.Name)
	}
	return names
}

func TestBuiltInDemoIsOfferedOnRequest(t *testing.T) { simulate(t, testBuiltInDemoIsOfferedOnRequest) }

func testBuiltInDemoIsOfferedOnRequest(t *testing.T) {
	demo, err := os.ReadFile(demoFile)
	if err != nil {
		t.Fatal(err)
	}
	own, err := os.ReadFile("../../../model/arch/testdata/golden/gguf/flux-k/model.gguf")
	if err != nil {
		t.Fatal(err)
	}
	conn := operator(t, startCoordinator(t, testConfig(t.TempDir())))
	cfg := testConfig(t.TempDir())
	cfg.Models.Dirs = []string{t.TempDir()}
	if err := os.WriteFile(filepath.Join(cfg.Models.Dirs[0], "wan.gguf"), own, 0o600); err != nil {
		t.Fatal(err)
	}
	dir := openDir(t, cfg.DataDir)
	if err := JoinCluster(testContext(t), dir, token(t, conn), "den"); err != nil {
		t.Fatal(err)
	}
	start(t, "agent", func(ctx context.Context, ready func(string)) error {
		return Agent{Config: cfg, Dir: dir, Version: "test", Log: slog.New(slog.DiscardHandler), Measure: rates, Demo: string(demo), Ready: ready}.Run(ctx)
	})
	deployAs := func(model string) error {
		_, err := pb.NewControlClient(conn).Deploy(t.Context(), &pb.DeployRequest{Spec: &pb.DeploymentSpec{Name: "demo", Model: model, Workload: &pb.Workload{Dims: demoDims}}})
		return err
	}
	if err := deployAs("demo.safetensors"); err == nil {
		t.Error("the built-in demo stands in for a user's missing demo.safetensors")
	}
	if got := listedModels(t, conn); !slices.Equal(got, []string{"wan.gguf"}) {
		t.Errorf("before the demo is asked for, the models are %v", got)
	}
	if err := deployAs(naming.BuiltInDemo); err != nil {
		t.Fatal(err)
	}
	await(t, conn, "ready", ready)
	if got := listedModels(t, conn); !slices.Equal(got, []string{"wan.gguf", naming.BuiltInDemo}) {
		t.Errorf("the models are %v, want the user's own first", got)
	}
}

func TestNodeWithManyLoRAsRegistersFirst(t *testing.T) {
	simulate(t, testNodeWithManyLoRAsRegistersFirst)
}

func testNodeWithManyLoRAsRegistersFirst(t *testing.T) {
	const count = 100
	loras := t.TempDir()
	for i := range count {
		writeLoRA(t, filepath.Join(loras, fmt.Sprintf("style%03d.safetensors", i)), uint64(i), "img_in")
	}
	conn := operator(t, startCoordinator(t, testConfig(t.TempDir())))
	cfg := testConfig(t.TempDir())
	cfg.Models.Dirs, cfg.Agent.Name = append(cfg.Models.Dirs, loras), "den"
	dir := openDir(t, cfg.DataDir)
	if err := JoinCluster(testContext(t), dir, token(t, conn), "den"); err != nil {
		t.Fatal(err)
	}
	// heldAtStart starts the agent and returns the files that it has announced when it is ready.
	heldAtStart := func() (agent *process, held []string) {
		var err error
		agent = start(t, "agent", func(ctx context.Context, ready func(string)) error {
			return Agent{Config: cfg, Dir: dir, Version: "test", Log: slog.New(slog.DiscardHandler), Measure: rates, Ready: func(address string) {
				var all *pb.ListModelsResponse // the agent announces nothing more until this returns
				all, err = pb.NewControlClient(conn).ListModels(ctx, &pb.ListModelsRequest{})
				for _, m := range all.GetModels() {
					if len(m.Holders) > 0 {
						held = append(held, m.Record.Name)
					}
				}
				ready(address)
			}}.Run(ctx)
		})
		if err != nil {
			t.Fatal(err)
		}
		return agent, held
	}
	last := fmt.Sprintf("style%03d.safetensors", count-1)
	agent, held := heldAtStart()
	if !slices.Contains(held, "demo.safetensors") || slices.Contains(held, last) {
		t.Fatalf("announced at the first start: %v; want the model and not all LoRAs", held)
	}
	spec := &pb.DeploymentSpec{Name: "demo", Model: "demo", Workload: &pb.Workload{Dims: demoDims}, Loras: []*pb.LoRA{{Name: last, Strength: 1}}}
	if _, err := pb.NewControlClient(conn).Deploy(t.Context(), &pb.DeployRequest{Spec: spec}); err != nil {
		t.Fatal(err)
	}
	await(t, conn, "ready", ready)
	for deadline := time.Now().Add(2 * time.Minute); len(listedModels(t, conn)) < count+1; <-time.After(50 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("only %d of %d files are announced", len(listedModels(t, conn)), count+1)
		}
	}

	agent.stop()
	if _, held = heldAtStart(); !slices.Contains(held, last) || len(held) > count/2 {
		t.Errorf("announced at the next start: %v; want the deployed LoRA and few others", held)
	}
	await(t, conn, "ready again", ready)
}

func TestRestartWithdrawsStaleFiles(t *testing.T) { simulate(t, testRestartWithdrawsStaleFiles) }

// testRestartWithdrawsStaleFiles restarts an agent while the records of its crashed process still exist.
func testRestartWithdrawsStaleFiles(t *testing.T) {
	co, ctx, dataDir := startCoordinator(t, testConfig(t.TempDir())), testContext(t), t.TempDir()
	conn, st := operator(t, co), storeOf(t, co)
	den := startAgent(t, "den", token(t, conn), dataDir)
	nodes, err := store.List(ctx, st, store.Nodes())
	if err != nil {
		t.Fatal(err)
	}
	var crashed *pb.NodeRecord
	for _, e := range nodes.Entries {
		crashed = e.Value
	}
	den.stop()
	lease, err := st.NewLease(store.LeaseConfig{})
	if err != nil {
		t.Fatal(err)
	}
	start(t, "lease", func(ctx context.Context, ready func(string)) error { ready(""); return lease.Run(ctx) })
	if err := store.PutLeased(ctx, lease, store.NodeKey(crashed.Id), crashed); err != nil {
		t.Fatal(err)
	}
	if err := store.PutHolders(ctx, lease, []*pb.HolderRecord{{Model: "replaced", Node: crashed.Id}, {Model: "replaced", Node: "other"}}); err != nil {
		t.Fatal(err)
	}

	startAgent(t, "den", "", dataDir)
	holders, err := store.List(ctx, st, store.Holders("replaced"))
	if err != nil {
		t.Fatal(err)
	}
	var got []string
	for _, e := range holders.Entries {
		got = append(got, e.Value.Node)
	}
	if !slices.Equal(got, []string{"other"}) {
		t.Errorf("the replaced file is held by %v, want only the other node", got)
	}
	deploy(t, conn)
	await(t, conn, "ready", ready)
}

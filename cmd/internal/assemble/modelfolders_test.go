// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// TestFilesComeAndGo: nothing is started again when files are copied in, moved
// away and back, or change.
func TestFilesComeAndGo(t *testing.T) { simulate(t, testFilesComeAndGo) }

func testFilesComeAndGo(t *testing.T) {
	raw, err := os.ReadFile(demoFile)
	if err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	write := func(name string, b []byte) string {
		path := filepath.Join(dir, name)
		if err := errors.Join(os.WriteFile(path, b, 0o600), os.Chtimes(path, time.Time{}, time.Now())); err != nil { // by the virtual clock
			t.Fatal(err)
		}
		return path
	}
	co := startCoordinator(t, testConfig(t.TempDir()))
	conn := operator(t, co)
	control := pb.NewControlClient(conn)
	cfg := testConfig(t.TempDir())
	cfg.Models.Dirs, cfg.Agent.Name = []string{dir}, "den"
	joined := openDir(t, cfg.DataDir)
	if err := JoinCluster(testContext(t), joined, token(t, conn), "den"); err != nil {
		t.Fatal(err)
	}
	every := time.Hour // only when asked
	run := func() *process {
		return start(t, "agent", func(ctx context.Context, ready func(string)) error {
			return Agent{Config: cfg, Dir: joined, Version: "test", Log: slog.New(slog.DiscardHandler), Measure: rates, LookEvery: every, Ready: ready}.Run(ctx)
		})
	}
	agent := run()
	plan := func(model string) error {
		res, err := control.Plan(t.Context(), &pb.PlanRequest{Spec: &pb.DeploymentSpec{Model: model, Workload: &pb.Workload{Dims: demoDims}}})
		if err == nil && res.Plan.Infeasible != "" {
			err = status.Error(codes.ResourceExhausted, res.Plan.Infeasible)
		}
		return err
	}
	wants := func(model, want string) {
		t.Helper()
		if err := plan(model); want == "" && err != nil || want != "" && (err == nil || !strings.Contains(err.Error(), want)) {
			t.Errorf("%s: %v, want %q", model, err, want)
		}
	}
	wants("fresh", "no node has one")
	write("fresh.safetensors", raw[:len(raw)/2])
	wants("fresh", "den has fresh.safetensors: it is still being written")
	fresh := write("fresh.safetensors", raw)
	wants("fresh", "")
	write("odd.safetensors", []byte("<html>please log in</html>"))
	wants("odd", "den has odd.safetensors and does not use it: ")
	if runtime.GOOS == "linux" {
		write("mod\xe8le.safetensors", raw)
		wants("mod%E8le", "")
	}

	deployment := &pb.DeploymentSpec{Name: "demo", Model: "fresh", Workload: &pb.Workload{Dims: demoDims}}
	if _, err := control.Deploy(t.Context(), &pb.DeployRequest{Spec: deployment}); err != nil {
		t.Fatal(err)
	}
	await(t, conn, "ready", ready)

	// Without the file the deployment has no place when the agent starts again; with
	// it, it has, and nobody starts anything.
	agent.stop()
	away := t.TempDir()
	names, err := os.ReadDir(dir)
	if err != nil {
		t.Fatal(err)
	}
	for _, n := range names {
		if err := os.Rename(filepath.Join(dir, n.Name()), filepath.Join(away, n.Name())); err != nil {
			t.Fatal(err)
		}
	}
	every = 10 * time.Millisecond
	run()
	await(t, conn, "refused", func(s *pb.DeploymentStatus) bool { return strings.Contains(s.GetPlan().GetInfeasible(), "no-file") })
	if err := os.Rename(filepath.Join(away, "fresh.safetensors"), fresh); err != nil {
		t.Fatal(err)
	}
	await(t, conn, "ready again", ready)
}

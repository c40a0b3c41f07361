// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/torch/torchtest"
	"github.com/distorch/distorch/cmd/internal/config"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Two devices of a node that share the weights give the picture of one. When the second one is
// pulled out, its failure is told and the deployment goes on without it.
func TestDevicesShareWeights(t *testing.T) { simulate(t, testDevicesShareWeights) }

func testDevicesShareWeights(t *testing.T) {
	co := startCoordinator(t, testConfig(t.TempDir()))
	conn := operator(t, co)
	cfg := testConfig(t.TempDir())
	cfg.Agent.Name, cfg.Agent.Engine = "gpus", "native" // as the simulated devices
	cfg.Agent.Devices = []config.Device{{Name: "sim:0", Memory: 60e6}, {Name: "sim:1", Memory: 60e6}}
	real, _, err := engineFactory{cfg, engine.NewAccount(2e9, ""), 1, slog.New(slog.DiscardHandler), nil}.engines(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	var out atomic.Bool
	dir := openDir(t, cfg.DataDir)
	join := token(t, conn)
	start(t, "agent gpus", func(ctx context.Context, ready func(string)) error {
		if err := JoinCluster(ctx, dir, join, "gpus"); err != nil {
			return err
		}
		return Agent{
			Config: cfg, Dir: dir, Version: "test", Log: slog.New(slog.DiscardHandler), Measure: rates, Ready: ready,
			Engine: fragile{real, "sim:1", &out},
		}.Run(ctx)
	})
	deploySplit(t, conn, "layers")
	await(t, conn, "the demo on one device", ready)
	want, _, err := runForward(t, conn)
	if err != nil {
		t.Fatal(err)
	}
	deploySplit(t, conn, "tensor")
	s := await(t, conn, "the demo on two devices", func(s *pb.DeploymentStatus) bool {
		return s.Ready && len(s.Plan.Stages) == 1 && len(s.Plan.Stages[0].Ranks) == 2
	})
	got, _, err := runForward(t, conn)
	if err != nil {
		t.Fatal(err)
	}
	if string(got) != string(want) {
		t.Error("two devices give other bits than one")
	}
	if n := s.Plan.GetNumerics(); !strings.HasPrefix(n, "equals one device (native/1") {
		t.Errorf("numerics: %q", n)
	}

	out.Store(true)
	if _, _, err := runForward(t, conn); err == nil || !strings.Contains(err.Error(), "sim:1: ") || !strings.Contains(err.Error(), "the device was lost") {
		t.Errorf("a picture with a lost device: %v", err)
	}
	await(t, conn, "a plan without sim:1", func(s *pb.DeploymentStatus) bool {
		return s.Ready && len(s.Plan.Stages) == 1 && len(s.Plan.Stages[0].Ranks) == 0
	})
	if got, _, err = runForward(t, conn); err != nil || string(got) != string(want) {
		t.Errorf("what is left gives other bits, or %v", err)
	}
}

// Two cards of PyTorch share the weights in a class of their own, in which a picture can be made again.
func TestCardsOfPyTorchShareWeights(t *testing.T) {
	conn, _ := startMachine(t, 2e9, []engine.DeviceID{torchtest.Arc, torchtest.Arc2})
	for _, split := range []string{"tensor", "sums"} {
		deploySplit(t, conn, split)
		s := await(t, conn, "the demo on two cards", func(s *pb.DeploymentStatus) bool {
			return s.Ready && len(s.Plan.Stages) == 1 && len(s.Plan.Stages[0].Ranks) == 2 && s.Plan.Stages[0].Sums == (split == "sums")
		})
		if n := s.Plan.GetNumerics(); !strings.HasPrefix(n, "stable for this plan (torch/") || !strings.HasSuffix(n, "/tp2)") {
			t.Errorf("%s: numerics: %q", split, n)
		}
		first, _, err := runForward(t, conn)
		again, _, errAgain := runForward(t, conn)
		if err := errors.Join(err, errAgain); err != nil || string(first) != string(again) {
			t.Errorf("%s: the same plan gives other bits, or %v", split, err)
		}
	}
}

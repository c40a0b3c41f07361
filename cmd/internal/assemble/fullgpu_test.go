// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/model/graph"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// failingLoads is an engine whose next Compile, and so the next load, fails once fail is set.
type failingLoads struct {
	engine.Engine
	fail *atomic.Bool
}

func (e failingLoads) Open(ctx context.Context, id engine.DeviceID) (engine.Session, error) {
	s, err := e.Engine.Open(ctx, id)
	if err != nil || id != "sim:0" {
		return s, err
	}
	return &failingSession{s, e.fail}, nil
}

type failingSession struct {
	engine.Session
	fail *atomic.Bool
}

func (s *failingSession) Compile(ctx context.Context, seg *graph.Segment) (engine.Program, error) {
	if s.fail.Swap(false) {
		return nil, errors.New("injected failure")
	}
	return s.Session.Compile(ctx, seg)
}

// fullGPUs is the demo model on nodes a and b. Neither GPU holds the whole model, and their
// buses are so slow that the planner uses both.
type fullGPUs struct {
	conn   *grpc.ClientConn
	nodes  map[string]*process
	fail   map[string]*atomic.Bool // makes the node's next load fail
	first  *pb.Plan
	output []byte
}

// startSmallGPUs starts the nodes without a deployment. They also search the folders models.
func startSmallGPUs(t *testing.T, models ...string) *fullGPUs {
	t.Helper()
	c := &fullGPUs{conn: operator(t, startCoordinator(t, testConfig(t.TempDir()))), nodes: map[string]*process{}, fail: map[string]*atomic.Bool{}}
	for name, memory := range map[string]config.Bytes{"a": 8e6, "b": 14e6} {
		cfg, log := testConfig(t.TempDir()), slog.New(slog.DiscardHandler)
		cfg.Agent.Name, cfg.Agent.Engine = name, "native" // the simulated GPU computes natively
		cfg.Agent.Devices = []config.Device{{Name: "sim:0", Memory: memory, H2D: 5e7}, {Name: "cpu", Off: true}}
		cfg.Models.Dirs = append(cfg.Models.Dirs, models...)
		e, _, err := engineFactory{cfg, engine.NewAccount(2e9, ""), 1, log, nil}.engines(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		dir, join, fail := openDir(t, cfg.DataDir), token(t, c.conn), &atomic.Bool{}
		c.fail[name], c.nodes[name] = fail, start(t, "agent "+name, func(ctx context.Context, ready func(string)) error {
			if err := JoinCluster(ctx, dir, join, name); err != nil {
				return err
			}
			return Agent{Config: cfg, Dir: dir, Version: "test", Log: log, Measure: rates, Ready: ready, Engine: failingLoads{e, fail}}.Run(ctx)
		})
	}
	return c
}

func startFullGPUs(t *testing.T) *fullGPUs {
	t.Helper()
	c := startSmallGPUs(t)
	if _, err := deployAs(t, c.conn, &pb.DeploymentSpec{Split: "layers"}); err != nil {
		t.Fatal(err)
	}
	c.first = await(t, c.conn, "the first plan", ready).Plan
	if len(c.first.Stages) != 2 {
		t.Fatalf("the first plan is %s, want a stage on each node", tiersOf(c.first))
	}
	var err error
	if c.output, _, err = runForward(t, c.conn); err != nil {
		t.Fatal(err)
	}
	return c
}

// awaitPlan waits until the deployment is ready with the given number of stages, after the
// given number of plan changes. It checks that the output is unchanged.
func (c *fullGPUs) awaitPlan(t *testing.T, changes uint64, stages int) *pb.Plan {
	t.Helper()
	p := await(t, c.conn, "the next plan", func(s *pb.DeploymentStatus) bool {
		if why := s.Plan.GetInfeasible(); why != "" {
			t.Fatalf("the deployment is not placed: %s", why)
		}
		return s.Ready && s.Plan.Epoch > c.first.Epoch && len(s.Plan.Stages) == stages
	}).Plan
	if got := p.Epoch - c.first.Epoch; got != changes {
		t.Errorf("the plan changed %d times, want %d", got, changes)
	}
	output, _, err := runForward(t, c.conn)
	if err != nil {
		t.Fatal(err)
	}
	if !bytes.Equal(output, c.output) {
		t.Errorf("the output on %s differs from that on %s", tiersOf(p), tiersOf(c.first))
	}
	return p
}

func (c *fullGPUs) cordon(t *testing.T, req *pb.CordonRequest) []*pb.Staying {
	t.Helper()
	res, err := pb.NewControlClient(c.conn).Cordon(t.Context(), req)
	if err != nil {
		t.Fatal(err)
	}
	return res.Staying
}

func TestFailoverOntoFullGPU(t *testing.T) {
	for name, lost := range map[string]string{"onto the small GPU": "b", "onto the large GPU": "a"} {
		t.Run(name, func(t *testing.T) {
			simulate(t, func(t *testing.T) {
				c := startFullGPUs(t)
				c.nodes[lost].stop()
				if tiers := tiersOf(c.awaitPlan(t, 1, 1)); !strings.Contains(tiers, "ram") {
					t.Errorf("the plan is %s, want blocks in RAM", tiers)
				}
			})
		})
	}
}

// awaitLayouts waits until all deployments are ready with plans that accept takes, and returns
// their layouts. No load may fail on the way.
func (c *fullGPUs) awaitLayouts(t *testing.T, what string, accept func(layouts string) bool) (layouts string) {
	t.Helper()
	done := func() bool {
		res, err := pb.NewControlClient(c.conn).Status(t.Context(), &pb.StatusRequest{})
		if err != nil {
			return false
		}
		all, ready := []string{}, true
		for _, d := range res.Deployments {
			if len(d.Quarantines) > 0 || d.Plan.GetInfeasible() != "" {
				t.Fatalf("%s: deployment %s has the quarantines %v: %s", what, d.Spec.Name, d.Quarantines, d.Message)
			}
			layout := tiersOf(d.Plan)
			for _, s := range d.Plan.GetStages() {
				layout += fmt.Sprintf(" (%d blocks)", s.Blocks)
				for _, m := range s.Members {
					layout += " " + m.NodeName + "/" + m.Device
				}
			}
			if d.Plan.GetByTurns() {
				layout += " by turns"
			}
			all, ready = append(all, layout), ready && d.Ready
		}
		layouts = strings.Join(all, "\n")
		return ready && len(all) > 0 && accept(layouts)
	}
	tick := time.NewTicker(50 * time.Millisecond)
	defer tick.Stop()
	for deadline := time.Now().Add(time.Minute); !done(); <-tick.C {
		if time.Now().After(deadline) {
			t.Fatalf("waited a minute for %s; the plans are\n%s", what, layouts)
		}
	}
	return layouts
}

// Every kind of plan leaves a drained node and returns to it without a failed load.
func TestDrainAndReturnWithFullGPUs(t *testing.T) { simulate(t, testDrainAndReturnWithFullGPUs) }

func testDrainAndReturnWithFullGPUs(t *testing.T) {
	models := t.TempDir()
	videoFile(t, filepath.Join(models, "wan_high_noise.safetensors"), 100)
	videoFile(t, filepath.Join(models, "wan_low_noise.safetensors"), 900)
	c := startSmallGPUs(t, models)
	control := pb.NewControlClient(c.conn)
	demo := func(split string) *pb.DeploymentSpec {
		return &pb.DeploymentSpec{Name: "demo", Model: "demo.safetensors", Split: split, Workload: &pb.Workload{Dims: demoDims, InFlight: 2}}
	}
	image := func(t *testing.T) string {
		out, _, err := runForward(t, c.conn)
		if err != nil {
			t.Fatal(err)
		}
		return string(out)
	}
	pair := &pb.DeploymentSpec{Name: "wan", Model: "wan_high_noise", With: "wan_low_noise", Split: "layers", Dtype: "bf16", Workload: &pb.Workload{
		Dims: map[string]int64{"width": 64, "height": 48, "frames": 5, "text_tokens": 6, "batch": 1}, InFlight: 2,
	}}
	for _, kind := range []struct {
		name   string
		spec   *pb.DeploymentSpec
		output func(*testing.T) string
	}{
		{"layers", demo("layers"), image},
		{"sequence parallelism", demo("tokens"), image},
		{"a pair by turns", pair, func(t *testing.T) string { return generateVideo(t, c.conn, "wan", "wan.low").Digest }},
	} {
		phase(t, kind.name, func(t *testing.T) {
			if _, err := control.Deploy(t.Context(), &pb.DeployRequest{Spec: kind.spec}); err != nil {
				t.Fatal(err)
			}
			first := c.awaitLayouts(t, "a plan that uses node b", func(l string) bool { return strings.Contains(l, "b/") })
			want := kind.output(t)
			for _, s := range c.cordon(t, &pb.CordonRequest{Node: "b", Drain: true}) {
				if s.Reason != "" {
					t.Fatalf("the plans\n%s\ncannot leave node b: %s", first, s.Reason)
				}
			}
			drained := c.awaitLayouts(t, "a plan without node b", func(l string) bool { return !strings.Contains(l, "b/") })
			t.Logf("before the drain:\n%s\nafter it:\n%s", first, drained)
			if kind.output(t) != want {
				t.Error("the output differs after the drain")
			}
			c.cordon(t, &pb.CordonRequest{Node: "b", Lift: true})
			c.awaitLayouts(t, "the former plan", func(l string) bool { return l == first })
			if kind.output(t) != want {
				t.Error("the output differs after the return")
			}
			if _, err := control.Undeploy(t.Context(), &pb.UndeployRequest{Name: kind.spec.Name}); err != nil {
				t.Fatal(err)
			}
		})
	}
}

func TestFailedDrainLeavesDeploymentRunning(t *testing.T) {
	simulate(t, testFailedDrainLeavesDeploymentRunning)
}

func testFailedDrainLeavesDeploymentRunning(t *testing.T) {
	c := startFullGPUs(t)
	c.fail["a"].Store(true)
	c.cordon(t, &pb.CordonRequest{Node: "b", Drain: true})
	// The first change is the plan that fails, the second one is the return to both nodes.
	c.awaitPlan(t, 2, 2)
	staying := c.cordon(t, &pb.CordonRequest{Node: "b", Look: true})
	if len(staying) != 1 || !strings.Contains(staying[0].Reason, "injected failure") {
		t.Errorf("node b has %v, want the deployment with the failure as its reason", staying)
	}
}

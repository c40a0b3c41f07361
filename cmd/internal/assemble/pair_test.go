// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"path/filepath"
	"slices"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/distorch/distorch/cmd/internal/config"
	film "github.com/distorch/distorch/cmd/internal/sampler"
	"github.com/distorch/distorch/model/arch/wan"
	"github.com/distorch/distorch/model/sampling"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/test/support/wantest"
)

var video = wan.Model{Channels: 16, Hidden: 256, Heads: 4, MLP: 1024, Context: 32, Blocks: 4}

// videoFile writes a checkpoint of that size with weights of a seed.
func videoFile(t *testing.T, path string, seed uint64) {
	t.Helper()
	wantest.Write(t, path, video, tensor.F32, seed)
}

// generateVideo samples a video, with the second deployment for low noise levels.
func generateVideo(t *testing.T, conn *grpc.ClientConn, first, second string) *film.Result {
	t.Helper()
	text := func(seed uint64) film.Text {
		return film.Text{Inputs: []film.Input{{Name: "context", Shape: tensor.Shape{1, 6, video.Context}, Values: sampling.Randn(seed, 6*int(video.Context))}}}
	}
	model, negative := film.ModelOf(video), text(8)
	r, err := film.Sample(t.Context(), pb.NewEndpointClient(conn), film.Request{
		Deployment: first, Model: model, Width: 64, Height: 48, Frames: 5, Seed: 1, Steps: 8, CFG: 3, Scheduler: sampling.Simple, Shift: model.Shift,
		Text: text(7), Negative: &negative, Second: &film.Second{Deployment: second, Boundary: model.Experts.Boundary},
	})
	if err != nil {
		t.Fatal(err)
	}
	return r
}

// Both models of a pair make a picture on a node that holds one of them at a time, with
// the bits of two deployments that have memory of their own.
func TestPairOnOneNode(t *testing.T) { simulate(t, testPairOnOneNode) }

func testPairOnOneNode(t *testing.T) {
	dir := t.TempDir()
	videoFile(t, filepath.Join(dir, "wan_high_noise.safetensors"), 100)
	videoFile(t, filepath.Join(dir, "wan_low_noise.safetensors"), 900)
	spec := func(name, model, with string) *pb.DeploymentSpec {
		return &pb.DeploymentSpec{Name: name, Model: model, With: with, Workload: &pb.Workload{
			Dims: map[string]int64{"width": 64, "height": 48, "frames": 5, "text_tokens": 6, "batch": 1}, InFlight: 2,
		}}
	}
	cluster := func(memory int64, specs ...*pb.DeploymentSpec) *grpc.ClientConn {
		co := startCoordinator(t, testConfig(t.TempDir()))
		conn := operator(t, co)
		cfg := testConfig(t.TempDir())
		cfg.Agent.Memory, cfg.Models.Dirs = config.Bytes(memory), []string{dir}
		startAgentWith(t, "a", token(t, conn), cfg, withPace)
		control := pb.NewControlClient(conn)
		for _, s := range specs {
			eventually(t, "deployment "+s.Name, func() bool {
				_, err := control.Deploy(t.Context(), &pb.DeployRequest{Spec: s})
				return err == nil
			})
		}
		eventually(t, "stages", func() bool {
			res, err := control.Status(t.Context(), &pb.StatusRequest{})
			return err == nil && len(res.Deployments) == 2 && !slices.ContainsFunc(res.Deployments, func(d *pb.DeploymentStatus) bool { return !d.Ready })
		})
		return conn
	}
	want := generateVideo(t, cluster(2e9, spec("one", "wan_high_noise", ""), spec("two", "wan_low_noise", "")), "one", "two")
	if want.After == nil || want.After.Step < 2 || want.After.Stages[0].GetSwitchTime() != nil {
		t.Fatalf("the second model: %+v", want.After)
	}
	peak := int64(want.Plan.Stages[0].Forecast.PeakBytes)
	conn := cluster(96e6+peak*5/4, spec("wan", "wan_high_noise", "wan_low_noise"))
	for range 2 {
		got := generateVideo(t, conn, "wan", "wan.low")
		if got.Digest != want.Digest {
			t.Errorf("digest %s by turns, %s side by side", got.Digest, want.Digest)
		}
		took := got.After.Stages[0].GetSwitchTime().AsDuration()
		if forecast := got.After.Plan.Forecast.SwitchSeconds; forecast <= 0 || took <= 0 || took > time.Minute {
			t.Errorf("a switch took %v, forecast %g s", took, forecast)
		}
		if most := uint64(peak * 5 / 4); got.After.Stages[0].AccountPeakBytes > most {
			t.Errorf("%d bytes in use, %d are there", got.After.Stages[0].AccountPeakBytes, most)
		}
	}
}

// Two GPUs share the tokens of both models of a pair, and swap them. The output is that of one device.
func TestPairSharesTokensByTurns(t *testing.T) { simulate(t, testPairSharesTokensByTurns) }

func testPairSharesTokensByTurns(t *testing.T) {
	dir := t.TempDir()
	videoFile(t, filepath.Join(dir, "wan_high_noise.safetensors"), 100)
	videoFile(t, filepath.Join(dir, "wan_low_noise.safetensors"), 900)
	generate := func(split string, devices ...config.Device) (*film.Result, *grpc.ClientConn) {
		conn := operator(t, startCoordinator(t, testConfig(t.TempDir())))
		cfg := testConfig(t.TempDir())
		cfg.Models.Dirs, cfg.Agent.Devices = []string{dir}, append(devices, config.Device{Name: "cpu", Off: true})
		startAgentWith(t, "a", token(t, conn), cfg, withPace, func(a *Agent) { a.Config.Agent.Engine = "native" })
		control := pb.NewControlClient(conn)
		spec := &pb.DeploymentSpec{Name: "wan", Model: "wan_high_noise", With: "wan_low_noise", Split: split, Objective: "latency", Workload: &pb.Workload{
			Dims: map[string]int64{"width": 64, "height": 48, "frames": 5, "text_tokens": 6, "batch": 1}, InFlight: 2,
		}}
		eventually(t, "the deployment", func() bool {
			_, err := control.Deploy(t.Context(), &pb.DeployRequest{Spec: spec})
			return err == nil
		})
		eventually(t, "stages", func() bool {
			res, err := control.Status(t.Context(), &pb.StatusRequest{})
			return err == nil && len(res.Deployments) == 2 && !slices.ContainsFunc(res.Deployments, func(d *pb.DeploymentStatus) bool { return !d.Ready })
		})
		return generateVideo(t, conn, "wan", "wan.low"), conn
	}
	want, _ := generate("", config.Device{Name: "sim:0", Memory: 1e9, H2D: 4e8})
	memory := config.Bytes(want.Plan.Stages[0].Forecast.PeakBytes * 9 / 8)
	got, conn := generate("tokens", config.Device{Name: "sim:0", Memory: memory, H2D: 4e8}, config.Device{Name: "sim:1", Memory: memory, H2D: 4e8})
	for _, got := range []*film.Result{got, generateVideo(t, conn, "wan", "wan.low")} {
		if got.Digest != want.Digest {
			t.Errorf("digest %s in a group, %s on one device", got.Digest, want.Digest)
		}
		low := got.After.Plan
		if len(got.Plan.Stages[0].Members) != 2 || len(low.Stages[0].Members) != 2 || !low.ByTurns || low.Forecast.SwitchSeconds <= 0 {
			t.Fatalf("the plans are %v and %v", got.Plan, low)
		}
		stats := got.After.Stages[0]
		if stats.GetSwitchTime().AsDuration() <= 0 || slices.ContainsFunc(stats.Members, func(m *pb.MemberStats) bool { return m.Share == 0 }) {
			t.Errorf("the second model was not swapped in on both GPUs: %v", stats)
		}
	}
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/sampling"
	"github.com/distorch/distorch/model/streamdemo"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// smallVideo makes a spec cheap to compute.
func smallVideo(s *pb.StreamSpec) *pb.StreamSpec {
	s.Width, s.Height, s.Sigmas = 32, 32, []float32{1, 0.5, 0}
	return s
}

func TestVideoWithAKillAtEachForward(t *testing.T) {
	for name, spec := range map[string]*pb.StreamSpec{
		"replay":        {Frames: 17, Window: 1},
		"standby":       {Frames: 9, Window: 1, Standby: true},
		"step pipeline": {Frames: 13, Window: 1, StepPipeline: true},
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, func(t *testing.T) {
				r := newVideoRig(t, "a")
				r.fuse.Store(0)
				want := r.record(smallVideo(spec))
				forwards, recoveries := -r.fuse.Load(), uint32(0)
				for n := range forwards {
					r.startAgent(fmt.Sprint("spare", n))
					r.fuse.Store(n + 1)
					got := r.record(spec)
					if !slices.Equal(got.frames, want.frames) || got.status.ChangedFromFrame != nil || r.fuse.Load() > 0 {
						t.Fatalf("kill at forward %d: the frames differ, or no agent was killed; status: %v", n, got.status)
					}
					recoveries += got.status.Recoveries
				}
				if recoveries == 0 || want.frames[0] == want.frames[8] {
					t.Errorf("%d recoveries after %d kills, or the video stands still", recoveries, forwards)
				}
				r.awaitNoDeployments()
			})
		})
	}
}

// The coordinator's watch may not have delivered the new nodes yet. That happens in about one of six rounds.
func TestVideoStartsOnNodesThatHaveJustJoined(t *testing.T) {
	for round := range 16 {
		t.Run(fmt.Sprint(round), func(t *testing.T) {
			simulate(t, func(t *testing.T) {
				v := newVideoRig(t, "a", "b").record(smallVideo(&pb.StreamSpec{Frames: 1}))
				if len(v.status.Machines) != 2 {
					t.Errorf("the stream ran on %v, and its plan on both nodes", v.status.Machines)
				}
			})
		})
	}
}

func TestVideoUsesANodeThatReturns(t *testing.T) {
	for name, c := range map[string]struct {
		spec *pb.StreamSpec
		role string // of the node that is killed
	}{
		"standby":       {&pb.StreamSpec{Standby: true, Replay: "quick"}, "sampling"},
		"quick":         {&pb.StreamSpec{Replay: "quick"}, "sampling"},
		"decoder":       {&pb.StreamSpec{Replay: "quick"}, "decoding"},
		"step pipeline": {&pb.StreamSpec{StepPipeline: true, Chunk: 2}, "step"},
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, func(t *testing.T) {
				r, spec := newVideoRig(t, "a", "b"), smallVideo(c.spec)
				spec.MaxFps = 8
				v := r.watch(r.start(spec, nil))
				for range 2 {
					v.readUntil(func() bool { return len(v.status.Machines) == 2 })
					v.readFrames(60)
					victim := v.nodesWith(c.role)[0]
					r.agents[victim].kill()
					v.readUntil(func() bool { return len(v.status.Machines) == 1 })
					v.readFrames(24)
					r.startAgent(victim)
				}
				r.stop(v.status)
				spec.Frames, spec.MaxFps = uint64(len(v.frames)), 0
				want, same := r.record(spec).frames, len(v.frames)
				if v.status.ChangedFromFrame != nil {
					same = int(*v.status.ChangedFromFrame)
				}
				if !slices.Equal(v.frames[:same], want[:same]) || (same < len(want)) != (name == "quick") || v.status.ForecastFps == 0 {
					t.Errorf("the first %d of %d frames should be the same; status: %v", same, len(want), v.status)
				}
			})
		})
	}
}

func TestVideoWaitsForItsOnlyNode(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r, spec := newVideoRig(t, "a"), smallVideo(&pb.StreamSpec{Frames: 17})
		r.fuse.Store(9)
		v := r.watch(r.start(spec, nil))
		v.readUntil(func() bool {
			return v.status.State == "recovering" && strings.Contains(fmt.Sprint(v.status.Notices), "waiting for a node")
		})
		r.startAgent("a")
		if !slices.Equal(v.finish().frames, r.record(spec).frames) {
			t.Error("the frames differ")
		}
	})
}

func TestVideoIsTheSameInStages(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := newVideoRig(t, "a", "b")
		err := safetensors.WriteFile(filepath.Join(r.models, "style.safetensors"), []safetensors.Data{
			safetensors.FromFloat32s("diffusion_model.blocks.1.self_attn.v.lora_up.weight", tensor.Shape{64, 1}, sampling.Randn(1, 64)),
			safetensors.FromFloat32s("diffusion_model.blocks.1.self_attn.v.lora_down.weight", tensor.Shape{1, 64}, sampling.Randn(2, 64)),
		}, nil)
		if err != nil {
			t.Fatal(err)
		}
		loras, image := []*pb.LoRA{{Name: "style", Strength: 0.1}}, videoTensor(sampling.Randn(3, 16*4*4), 1, 16, 1, 4, 4)
		_, err = pb.NewControlClient(r.conn).Deploy(t.Context(), &pb.DeployRequest{Spec: &pb.DeploymentSpec{
			Name: "demo", Model: streamdemo.ModelFile, Dtype: "f32", Loras: loras, Pins: []*pb.Pin{{Node: "a", Blocks: 1}, {Node: "b", FirstBlock: 1, Blocks: 1}},
			Workload: &pb.Workload{Dims: map[string]int64{"width": 32, "height": 32, "frames": 8, "sink": 1, "window": 3, "caches": 2, "text_tokens": 2}},
		}})
		if err != nil {
			t.Fatal(err)
		}
		for node, isPipeline := range map[string]bool{"a": false, "b": true} {
			spec := smallVideo(&pb.StreamSpec{Frames: 110, Chunk: 2, StepPipeline: isPipeline})
			plain := r.watch(r.start(spec, image)).finish()
			spec.Loras = loras
			want := r.watch(r.start(spec, image)).finish()
			spec.Loras, spec.Deployment, spec.MaxFps = nil, "demo", 100
			v := r.watch(r.start(spec, image))
			v.readFrames(80)
			if _, err := r.start(smallVideo(&pb.StreamSpec{Deployment: "demo", StepPipeline: true}), nil); status.Code(err) != codes.ResourceExhausted {
				t.Errorf("more streams than caches: %v", err)
			}
			r.agents[node].kill()
			r.startAgent(node)
			if !slices.Equal(v.finish().frames, want.frames) || v.status.Recoveries == 0 || v.status.ChangedFromFrame != nil {
				t.Errorf("two stages give other frames than one; status: %v", v.status)
			}
			if plain.frames[0] != want.frames[0] || slices.Equal(plain.frames, want.frames) {
				t.Error("the LoRA must change the video, but not its given image")
			}
		}
	})
}

func TestVideoIsDecodedInItsModelsDType(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := newVideoRig(t, "a")
		want := r.record(smallVideo(&pb.StreamSpec{Frames: 9, Dtype: "bf16"})).finish()
		s := want.status.Spec
		_, err := pb.NewControlClient(r.conn).Deploy(t.Context(), &pb.DeployRequest{Spec: &pb.DeploymentSpec{
			Name: "demo", Model: streamdemo.ModelFile, Dtype: "bf16",
			Workload: &pb.Workload{Dims: map[string]int64{"width": int64(s.Width), "height": int64(s.Height), "sink": int64(s.GetSink()), "window": int64(s.Window), "text_tokens": 2}},
		}})
		if err != nil {
			t.Fatal(err)
		}
		got := r.record(smallVideo(&pb.StreamSpec{Frames: 9, Deployment: "demo"})).finish()
		if len(got.frames) != 9 || !slices.Equal(got.frames, want.frames) {
			t.Errorf("a deployment in bf16 gives other frames than the file in bf16; status: %v", got.status)
		}
	})
}

func TestVideoWithManyPrompts(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := newVideoRig(t, "a")
		v := r.watch(r.start(smallVideo(&pb.StreamSpec{MaxFps: 100, StepPipeline: true}), nil))
		for i := range uint64(40) { // a stage holds 16 conditionings of a run
			p := &pb.StreamPrompt{Text: fmt.Sprint(i), Context: videoTensor(sampling.Randn(i, 32), 1, 2, 16)}
			if _, err := pb.NewStreamsClient(r.conn).SetPrompt(t.Context(), &pb.SetStreamPromptRequest{Name: v.status.Spec.Name, Prompt: p}); err != nil {
				t.Fatal(err)
			}
			v.readUntil(func() bool { return v.status.Prompt == p.Text })
		}
		if v.status.Recoveries > 0 {
			t.Errorf("a new prompt lost the cache: %v", v.status)
		}
	})
}

func TestVideosThatAreRefused(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := newVideoRig(t)
		flux, _ := os.ReadFile(demoFile)
		os.WriteFile(filepath.Join(r.models, "flux.safetensors"), flux, 0o600)
		r.cfg.Agent.Memory = 400e6
		r.startAgent("a")
		for want, spec := range map[string]*pb.StreamSpec{
			"model flux.safetensors is not causal":     {Model: "flux"},
			"decoder flux is not a TAEHV":              {Decoder: "flux"},
			`no LoRA "absent"`:                         {Loras: []*pb.LoRA{{Name: "absent"}}},
			`no deployment "absent"`:                   {Deployment: "absent"},
			"sink":                                     {Sink: proto.Uint32(1 << 31)},
			"fits nowhere with sink 1 and window 1000": {Width: 512, Height: 512, Window: 1000},
		} {
			if _, err := r.start(spec, nil); err == nil || !strings.Contains(err.Error(), want) {
				t.Errorf("got %v, want %q", err, want)
			}
		}
		large := &pb.StreamSpec{Width: 256, Height: 256, Window: 800, MaxFps: 0.01} // 210 MB of cache
		first := r.watch(r.start(large, nil))
		if _, err := r.start(large, nil); status.Code(err) != codes.ResourceExhausted {
			t.Errorf("a second large stream: %v", err)
		}
		r.stop(first.status)
		r.watch(r.start(large, nil)).readFrames(1)

		cluster, _ := r.co.dir.Cluster()
		r.cfg.Coordinator.Listen, r.cfg.Coordinator.Etcd.ClientListen = r.co.address, strings.TrimPrefix(cluster.Etcd[0], "https://")
		r.co.stop()
		r.conn = operator(t, startCoordinator(t, r.cfg))
		r.awaitNoDeployments()
	})
}

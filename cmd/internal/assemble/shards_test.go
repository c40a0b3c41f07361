// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"context"
	"fmt"
	"io"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"google.golang.org/grpc"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/torch/torchtest"
	"github.com/distorch/distorch/cmd/internal/config"
	film "github.com/distorch/distorch/cmd/internal/sampler"
	"github.com/distorch/distorch/model/arch/wan"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/sampling"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/placement"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/test/support/wantest"
)

// videoSize is the size of a request, in pixels and frames.
type videoSize struct{ width, height, frames int }

// shardRig is a cluster of PCs with one GPU each, which serves a narrow WAN as the deployment "demo".
type shardRig struct {
	*testing.T
	model    wan.Model
	size     videoSize // of the workload
	dir      string
	isPair   bool // the deployment has a second model for low noise levels
	loras    []*pb.LoRA
	conn     *grpc.ClientConn
	agents   map[string]*process
	sessions *sync.Map // from each engine.Session on a GPU to its node's name
}

// wideMLP returns a narrow WAN whose working memory exceeds its weights at a few thousand tokens.
func wideMLP() wan.Model {
	return wan.Model{Channels: 16, Hidden: 128, Heads: 4, MLP: 4096, Context: 32, Blocks: 2}
}

// newShardRig writes the model's file, whose matrices have a dtype. The rig has no cluster yet.
func newShardRig(t *testing.T, model wan.Model, size videoSize, dtype tensor.DType) shardRig {
	r := shardRig{T: t, model: model, size: size, dir: t.TempDir()}
	wantest.Write(t, filepath.Join(r.dir, "wan.safetensors"), model, dtype, 100)
	return r
}

// newPairRig is newShardRig for a pair of models.
func newPairRig(t *testing.T, model wan.Model, size videoSize, dtype tensor.DType, extension string) shardRig {
	r := shardRig{T: t, model: model, size: size, dir: t.TempDir(), isPair: true}
	wantest.Write(t, filepath.Join(r.dir, "wan"+extension), model, dtype, 100)
	wantest.Write(t, filepath.Join(r.dir, "second"+extension), model, dtype, 900)
	return r
}

// watchedEngine stores the session that it opens on a GPU.
type watchedEngine struct {
	engine.Engine
	store func(engine.Session)
}

func (e watchedEngine) Open(ctx context.Context, id engine.DeviceID) (engine.Session, error) {
	s, err := e.Engine.Open(ctx, id)
	if err == nil && id != "cpu" {
		e.store(s)
	}
	return s, err
}

// Close ends the engine's worker processes, if it has any.
func (e watchedEngine) Close() error {
	if c, ok := e.Engine.(io.Closer); ok {
		return c.Close()
	}
	return nil
}

// simulatedGPU configures a PC with a simulated GPU of the native engine.
func simulatedGPU(memory uint64) func(*config.Config) { return simulatedGPUs(1, memory) }

// simulatedGPUs is simulatedGPU for several equal GPUs.
func simulatedGPUs(count int, memory uint64) func(*config.Config) {
	return func(cfg *config.Config) {
		cfg.Agent.Engine, cfg.Agent.Devices = "native", []config.Device{{Name: "cpu", Off: true}}
		for i := range count {
			cfg.Agent.Devices = append(cfg.Agent.Devices, config.Device{Name: fmt.Sprint("sim:", i), Memory: config.Bytes(memory), H2D: 4e8})
		}
	}
}

// withLoRAs writes a LoRA for each model of a pair. The first is added at run time, and the second is merged.
func (r shardRig) withLoRAs() shardRig {
	for seed, name := range []string{"speed_high", "speed_low"} {
		var all []safetensors.Data
		for i, layer := range []string{"blocks.0.self_attn.k", "blocks.1.self_attn.o", "blocks.1.cross_attn.q"} {
			name, seed := "diffusion_model."+layer, uint64(10*seed+i)
			all = append(all, randomTensor(name+".lora_up.weight", seed, r.model.Hidden, 4), randomTensor(name+".lora_down.weight", seed+5, 4, r.model.Hidden))
		}
		if err := safetensors.WriteFile(filepath.Join(r.dir, name+".safetensors"), all, nil); err != nil {
			r.Fatal(err)
		}
	}
	r.loras = []*pb.LoRA{{Name: "speed_high@high", Strength: 1}, {Name: "speed_low@low", Mode: "merge", Strength: 1}}
	return r
}

// start returns a rig with a new cluster of equal PCs, on which the model is ready.
func (r shardRig) start(configure func(*config.Config), nodes ...string) shardRig {
	r.conn, r.agents, r.sessions = operator(r, startCoordinator(r, testConfig(r.TempDir()))), map[string]*process{}, &sync.Map{}
	for _, name := range nodes {
		cfg := testConfig(r.TempDir())
		cfg.Models.Dirs = []string{r.dir}
		configure(cfg)
		kind := cfg.Agent.Engine
		r.agents[name] = startAgentWith(r, name, token(r, r.conn), cfg, func(a *Agent) {
			a.Config.Agent.Engine = kind
			a.wrapEngine = func(e engine.Engine) engine.Engine {
				if kind == "native" {
					e = pace(e)
				}
				return watchedEngine{e, func(s engine.Session) { r.sessions.Store(s, name) }}
			}
		})
	}
	spec := &pb.DeploymentSpec{Name: "demo", Model: "wan", Objective: "latency", Workload: &pb.Workload{
		Dims: map[string]int64{"width": int64(r.size.width), "height": int64(r.size.height), "frames": int64(r.size.frames), "text_tokens": 6, "batch": 1}, InFlight: 2,
	}}
	if r.isPair {
		spec.With, spec.Loras = "second", r.loras
	}
	eventually(r.T, "the deployment", func() bool {
		_, err := pb.NewControlClient(r.conn).Deploy(r.Context(), &pb.DeployRequest{Spec: spec})
		return err == nil
	})
	await(r, r.conn, "the first model", ready)
	eventually(r.T, "all models", func() bool {
		res, err := pb.NewControlClient(r.conn).Status(r.Context(), &pb.StatusRequest{})
		return err == nil && len(res.Deployments) > 0 && !slices.ContainsFunc(res.Deployments, func(d *pb.DeploymentStatus) bool { return !d.Ready })
	})
	return r
}

// generate samples a video in two steps. The second one reads the step cache, or uses the second model of a pair.
func (r shardRig) generate(size videoSize) *film.Result {
	r.Helper()
	res, err := r.tryGenerate(size)
	if err != nil {
		r.Fatal(err)
	}
	return res
}

func (r shardRig) tryGenerate(size videoSize) (*film.Result, error) {
	model := film.ModelOf(r.model)
	text := film.Text{Inputs: []film.Input{{Name: "context", Shape: tensor.Shape{1, 6, r.model.Context}, Values: sampling.Randn(7, 6*int(r.model.Context))}}}
	request := film.Request{
		Deployment: "demo", Model: model, Width: size.width, Height: size.height, Frames: size.frames,
		Seed: 1, Steps: 2, CFG: 1, Scheduler: sampling.Simple, Shift: model.Shift, Text: text,
	}
	if r.isPair {
		request.Second = &film.Second{Deployment: "demo.low", Boundary: 0.99}
	}
	return film.Sample(r.Context(), pb.NewEndpointClient(r.conn), request)
}

// expectShards samples a video on a number of sharded members, and compares it with one GPU's.
func (r shardRig) expectShards(members int, size videoSize, want *film.Result) *pb.Stage {
	r.Helper()
	got := r.generate(size)
	s := got.Plan.Stages[0]
	if s.Exchange != string(placement.ExchangeShards) || len(s.Members) != members || got.Digest != want.Digest {
		r.Fatalf("%v: digest %s on %d members with the exchange %q, and %s on one GPU", size, got.Digest, len(s.Members), s.Exchange, want.Digest)
	}
	return s
}

// peakBytes returns the most memory that a node has used on its GPU.
func (r shardRig) peakBytes(node string) (most uint64) {
	for session, name := range r.sessions.Range {
		if _, peak, _ := session.(engine.Session).Account(); name == node {
			most = max(most, uint64(peak))
		}
	}
	return most
}

// checkForecasts compares each member's peak GPU memory with its forecast.
func (r shardRig) checkForecasts(s *pb.Stage) {
	r.Helper()
	for _, m := range s.Members {
		used, forecast := r.peakBytes(m.NodeName), m.Forecast.PeakBytes+m.Forecast.KeptBytes
		r.Logf("%s: %d bytes used, forecast %d and %d of step cache, ratio %.3f", m.NodeName, used, m.Forecast.PeakBytes, m.Forecast.KeptBytes, float64(forecast)/float64(used))
		if used > forecast || forecast > used*115/100 {
			r.Errorf("%s used %d bytes, and the forecast was %d", m.NodeName, used, forecast)
		}
	}
}

// workingBytes returns the memory of a result's only GPU, without the weights.
func workingBytes(alone *film.Result) uint64 {
	f := alone.Plan.Stages[0].Forecast
	return f.PeakBytes - f.RamCopyBytes
}

// Two PCs make a video that fits on neither of their GPUs, with the output of one large GPU.
func TestShardsMakeAVideoThatFitsNoGPU(t *testing.T) { simulate(t, testShardsMakeAVideoThatFitsNoGPU) }

func testShardsMakeAVideoThatFitsNoGPU(t *testing.T) {
	r := newShardRig(t, wideMLP(), videoSize{256, 256, 61}, tensor.F32)
	want := r.start(simulatedGPU(1e9), "large").generate(r.size)
	r = r.start(simulatedGPU(workingBytes(want)*3/4), "a", "b")
	r.checkForecasts(r.expectShards(2, r.size, want))
}

// Three GPUs divide forty heads, also for fewer tokens than members. Two of them continue without the third, and the
// last one waits.
func TestShardsLoseMembers(t *testing.T) { simulate(t, testShardsLoseMembers) }

func testShardsLoseMembers(t *testing.T) {
	r := newShardRig(t, wan.Model{Channels: 16, Hidden: 240, Heads: 40, MLP: 8192, Context: 32, Blocks: 2}, videoSize{256, 256, 29}, tensor.F8E4M3)
	twoTokens := videoSize{32, 16, 1}
	large := r.start(simulatedGPU(1e9), "large")
	want, wantTiny := large.generate(r.size), large.generate(twoTokens)
	r = r.start(simulatedGPU(workingBytes(want)*9/8), "a", "b", "c") // The added eighth holds no block's weights.
	s := r.expectShards(3, r.size, want)
	r.checkForecasts(s)
	r.expectShards(3, twoTokens, wantTiny)

	r.agents[s.Members[2].NodeName].stop()
	last := r.expectShards(2, r.size, want).Members[1].NodeName
	r.agents[last].stop()
	await(t, r.conn, "a wait that names node "+last, func(s *pb.DeploymentStatus) bool {
		return !s.Ready && strings.Contains(s.GetPlan().GetInfeasible(), last+" cannot be used")
	})
}

// A pair of quantised models with LoRAs makes a video that fits on neither GPU. The models take turns on the same shards.
func TestShardsOfAnFP8Pair(t *testing.T) {
	simulate(t, func(t *testing.T) { testShardsOfAPair(t, tensor.F8E4M3, ".safetensors") })
}

func TestShardsOfAGGUFPair(t *testing.T) {
	simulate(t, func(t *testing.T) { testShardsOfAPair(t, tensor.Q8_0, ".gguf") })
}

func testShardsOfAPair(t *testing.T, dtype tensor.DType, extension string) {
	r := newPairRig(t, wideMLP(), videoSize{256, 256, 61}, dtype, extension).withLoRAs()
	want := r.start(simulatedGPU(1e9), "large").generate(r.size)
	r = r.start(simulatedGPU(workingBytes(want)*3/4), "a", "b")
	r.expectShards(2, r.size, want)
	got := r.generate(r.size) // The first model takes the GPUs back.
	if got.Digest != want.Digest || got.After == nil {
		t.Fatalf("the second video has the digest %s instead of %s, and the second model reports %v", got.Digest, want.Digest, got.After)
	}
	low := got.After.Plan
	expectLoRAs(t, got)
	if !low.ByTurns || low.Stages[0].Exchange != string(placement.ExchangeShards) || got.After.Stages[0].GetSwitchTime().AsDuration() <= 0 {
		t.Errorf("the second model did not take turns on shards: %v", low)
	}
}

// expectLoRAs checks that each model of a pair has applied its own LoRA.
func expectLoRAs(t *testing.T, video *film.Result) {
	t.Helper()
	for name, p := range map[string]*pb.Plan{"speed_high": video.Plan, "speed_low": video.After.Plan} {
		if len(p.Loras) != 1 || !strings.HasPrefix(p.Loras[0].Name, name) || p.Loras[0].Layers != 3 {
			t.Errorf("deployment %s has the LoRAs %v, want three layers of %s", p.Deployment, p.Loras, name)
		}
	}
}

// Two GPUs with buffers for all tokens share the tokens of a quantised pair with LoRAs, with the output of one GPU.
func TestFP8PairWithLoRAsSharesTokens(t *testing.T) {
	simulate(t, func(t *testing.T) { testPairWithLoRAsSharesTokens(t, tensor.F8E4M3, ".safetensors") })
}

func TestGGUFPairWithLoRAsSharesTokens(t *testing.T) {
	simulate(t, func(t *testing.T) { testPairWithLoRAsSharesTokens(t, tensor.Q8_0, ".gguf") })
}

func testPairWithLoRAsSharesTokens(t *testing.T, dtype tensor.DType, extension string) {
	plain := newPairRig(t, video, videoSize{128, 128, 9}, dtype, extension)
	r := plain.withLoRAs()
	want := r.start(simulatedGPU(1e9), "one").generate(r.size)
	if want.Digest == plain.start(simulatedGPU(1e9), "one").generate(r.size).Digest {
		t.Fatal("the LoRAs change nothing")
	}
	got := r.start(simulatedGPUs(2, 1e9), "two").generate(r.size)
	expectLoRAs(t, got)
	for _, p := range []*pb.Plan{got.Plan, got.After.Plan} {
		if s := p.Stages[0]; len(s.Members) != 2 || s.Exchange == string(placement.ExchangeShards) || got.Digest != want.Digest {
			t.Errorf("%s: digest %s on %d members with the exchange %q, and %s on one GPU", p.Deployment, got.Digest, len(s.Members), s.Exchange, want.Digest)
		}
	}
}

// After a video, the leader and the follower lend their working memory, as ComfyUI asks before it decodes.
func TestShardsLendMemoryForDecoding(t *testing.T) {
	simulate(t, func(t *testing.T) {
		testShardsLendMemory(newShardRig(t, wideMLP(), videoSize{256, 256, 29}, tensor.F32))
	})
}

func TestShardsOfAPairLendMemoryForDecoding(t *testing.T) {
	simulate(t, func(t *testing.T) {
		testShardsLendMemory(newPairRig(t, wideMLP(), videoSize{256, 256, 29}, tensor.F8E4M3, ".safetensors"))
	})
}

func testShardsLendMemory(r shardRig) {
	want := r.start(simulatedGPU(1e9), "large").generate(r.size)
	memory := workingBytes(want) * 7 / 8
	r = r.start(simulatedGPUs(2, memory), "den")
	s := r.expectShards(2, r.size, want)
	lend := func(req *pb.LendRequest) {
		req.Node = "den"
		eventually(r.T, fmt.Sprint("the loan ", req), func() bool { // The members close the video's run after its client.
			_, err := pb.NewControlClient(r.conn).Lend(r.Context(), req)
			return err == nil
		})
	}
	for _, m := range s.Members {
		lend(&pb.LendRequest{Device: m.Device, Bytes: memory - m.Forecast.PeakBytes + 3e6})
		if _, err := r.tryGenerate(r.size); err == nil || !strings.Contains(err.Error(), "distorch lend --restore") {
			r.Errorf("a video while %s lends its working memory: %v", m.Device, err)
		}
		lend(&pb.LendRequest{Device: m.Device, Restore: true})
		r.expectShards(2, r.size, want)
	}
}

// The stand-in enforces its memory limit, and runs the batch-invariance check.
func TestShardsOnPyTorch(t *testing.T) {
	standIn := func(memory uint64) func(*config.Config) {
		return func(cfg *config.Config) {
			cfg.Agent.Engine, cfg.Agent.Torch.Python = "torch", torchtest.NewPC(t, "linux rtx3090").Python
			cfg.Agent.Devices = []config.Device{{Name: "cuda:0", Memory: config.Bytes(memory)}, {Name: "cpu", Off: true}}
		}
	}
	r := newShardRig(t, wan.Model{Channels: 16, Hidden: 256, Heads: 8, MLP: 4096, Context: 32, Blocks: 2}, videoSize{256, 256, 61}, tensor.F32)
	shorter := videoSize{256, 256, 53}
	large := r.start(standIn(1e9), "large")
	want, wantShorter := large.generate(r.size), large.generate(shorter)
	r = r.start(standIn(workingBytes(want)*3/4), "a", "b")
	r.expectShards(2, shorter, wantShorter)
	r.checkForecasts(r.expectShards(2, r.size, want))
}

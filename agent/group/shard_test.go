// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package group_test

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/native/isa"
	"github.com/distorch/distorch/agent/engine/sim"
	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/agent/engine/torch/torchtest"
	"github.com/distorch/distorch/agent/group"
	"github.com/distorch/distorch/agent/offload"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/agent/stage/stagetest"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/footprint"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/shares"
	"github.com/distorch/distorch/model/tensor"
)

// newShardedWorld loads a golden model on sharded members with these shares of tokens and heads.
func newShardedWorld(t *testing.T, folder string, words sizes, weights []float64, change func(*group.Config)) *world {
	t.Helper()
	w := newWorldOf(t, stagetest.Of(t, goldenPath(folder), words), len(weights), func(member int, c *group.Config) {
		c.Heads, c.Groups, c.Shards, c.Attends, c.Rank = true, 4, weights, weights, member
		change(c)
	})
	w.isSharded = true
	return w
}

// fastGPU opens a simulated GPU whose copies take no time.
func fastGPU(t *testing.T) engine.Session {
	e, err := sim.New(sim.Config{ISA: slices.Max(isa.Supported()), Host: engine.NewAccount(tensor.GiB, ""), Devices: []sim.Device{{Name: "sim:0", Memory: tensor.GiB, Threads: 1}}})
	must(t, err)
	s, err := e.Open(t.Context(), "sim:0")
	must(t, err)
	t.Cleanup(func() { _ = s.Close() })
	return s
}

func TestShardsGiveOneDevicesOutput(t *testing.T) {
	places := map[string]func(*group.Config){
		"in RAM":  func(*group.Config) {},
		"on GPUs": func(c *group.Config) { c.Stage.Session = fastGPU(t) },
		"offloaded": func(c *group.Config) {
			c.Stage.Session, c.Stage.Tiers = fastGPU(t), []offload.Tier{{Kind: offload.RAM, Blocks: c.Stage.Blocks}}
		},
	}
	for folder, more := range map[string]sizes{
		"wan/flf2v": {}, "wan/vace_two": {"controls": 2}, "hunyuan_video/i2v_replace": {}, "mochi/t2v": {},
		"ltx2/v23_i2v":       {"width": 512, "height": 384, "frames": 25, "sound_steps": 16},
		"ltxv/i2v_per_token": {"width": 512, "height": 384, "frames": 25},
	} {
		words := sizes{"width": 256, "height": 208, "frames": 9, "text_tokens": 16, "batch": 1}
		maps.Copy(words, more)
		for place, change := range places {
			t.Run(folder+" "+place, func(t *testing.T) {
				weights := []float64{2, 1, 1}
				w := newShardedWorld(t, folder, words, weights, change)
				small, tiny := maps.Clone(words), maps.Clone(words)
				small["height"] = 96
				tiny["width"], tiny["height"], tiny["frames"] = 32, 16, 1 // WAN then has fewer tokens than members.
				for _, request := range []sizes{words, small, tiny} {
					want, runs := w.requestOf(request, 1)
					for range 2 { // The second forward reads the step cache.
						got, err := w.forward(runs, nil, group.NewLocal(w.members...), weights...)
						w.same(fmt.Sprint(runs[0].Tokens(), " tokens"), want, got, err)
					}
				}
			})
		}
	}
}

func TestShardsHaveMemoryOnlyForTheirShare(t *testing.T) {
	words := sizes{"width": 1024, "height": 1024, "frames": 13, "text_tokens": 16, "batch": 1}
	onGPU := func(c *group.Config) { c.Stage.Session = fastGPU(t) }
	full := newWorldOf(t, stagetest.Of(t, goldenPath("wan/flf2v"), words), 1, func(_ int, c *group.Config) { c.Heads = true; onGPU(c) }).members[0]
	w := newShardedWorld(t, "wan/flf2v", words, []float64{1, 1}, onGPU)
	for i, m := range w.members {
		// Every member holds the input's patches for all tokens. They are wider than this narrow model's state.
		if m.Memory() > full.Memory()*2/3 || m.HostMemory() > full.HostMemory()/2 {
			t.Errorf("member %d has %v and %v of RAM; with all tokens it has %v and %v", i, m.Memory(), m.HostMemory(), full.Memory(), full.HostMemory())
		}
		used, _, _ := m.Session().Account()
		if need, _ := m.Need(); used > need {
			t.Errorf("member %d uses %v, and has forecast %v", i, used, need)
		}
	}
	dims, err := w.one.Request(words)
	must(t, err)
	r, err := w.members[0].NewRun(t.Context(), dims)
	must(t, err)
	defer r.Close()
	_, err = r.Do(t.Context(), group.Forward{Conditioning: w.conditioning, Shares: r.Split(1, 0), Heads: []float64{1, 1}, SharedTail: true})
	if err == nil || !strings.Contains(err.Error(), "for the input state") || !strings.HasSuffix(err.Error(), "; deploy the model for this size") {
		t.Errorf("a member took over all tokens: %v", err)
	}
}

// The planner estimates the scratch memory that the worker's program.py computes. For published models, the estimate
// must be at least the worker's figure, and at most 15 % above it.
func TestShardScratchOnPyTorch(t *testing.T) {
	session, err := torchtest.NewPC(t, "linux rtx3090").Engine(torch.Config{Threads: 1}).Open(t.Context(), "cuda:0")
	must(t, err)
	defer func() { _ = session.Close() }()
	for name, words := range map[string]sizes{
		"wan2.1-14b":  {"width": 1920, "height": 1088, "frames": 121},
		"wan2.1-1.3b": {"width": 832, "height": 480, "frames": 81},
		"ltx-2":       {"width": 3840, "height": 2176, "frames": 193},
	} {
		p := publishedProgram(t, name, words)
		estimated, err := footprint.NewShards(p, 16, footprint.Torch)
		must(t, err)
		cut, err := shares.NewSharded(p, 16)
		must(t, err)
		all, err := cut.At(p)
		must(t, err)
		exact, err := all.ShardScratch(func(s *graph.Segment) tensor.Bytes {
			compiled, err := session.Compile(t.Context(), s)
			must(t, err)
			if estimate := s.Arena + footprint.Torch.Temporaries(s); estimate < compiled.Scratch() {
				t.Errorf("%s, %s: the estimate is %d bytes, and the worker needs %d", name, s.Name, estimate, compiled.Scratch())
			}
			return compiled.Scratch() - s.Arena
		})
		must(t, err)
		estimate := estimated.Scratch(0)
		if t.Logf("%s: the estimate is %v, and the worker needs %v", name, estimate, exact); estimate < exact || estimate > exact*115/100 {
			t.Errorf("%s: the estimate is %.3f times the worker's figure", name, float64(estimate)/float64(exact))
		}
	}
}

// publishedProgram returns a published model's program in bf16.
func publishedProgram(t *testing.T, name string, words sizes) *graph.Program {
	t.Helper()
	for _, p := range families.Published() {
		if p.Name != name {
			continue
		}
		model := p.Params.Build(arch.Options{})
		dims, err := model.Request(families.Workload(p.Params, words))
		must(t, err)
		program, err := graph.Specialise(model, dims, tensor.BF16)
		must(t, err)
		return program
	}
	t.Fatalf("no published model is named %s", name)
	return nil
}

func TestShardsOnPyTorch(t *testing.T) {
	e := torchtest.NewPC(t, "linux rtx3090").Engine(torch.Config{Threads: 1})
	open := func(cfg *stage.Config) {
		s, err := e.Open(t.Context(), "cuda:0")
		must(t, err)
		t.Cleanup(func() { _ = s.Close() })
		cfg.Session = s
	}
	for folder, words := range map[string]sizes{
		"wan/flf2v":    {"width": 256, "height": 256, "frames": 5, "text_tokens": 16, "batch": 1},
		"ltx2/v23_i2v": {"width": 512, "height": 256, "frames": 25, "sound_steps": 32, "text_tokens": 16, "batch": 1},
	} {
		weights := []float64{1, 1}
		w := newShardedWorld(t, folder, words, weights, func(c *group.Config) { open(&c.Stage); c.Alike = weights })
		cfg := stagetest.Of(t, goldenPath(folder), words)
		open(&cfg)
		w.loadReference(cfg)
		w.leaderSplits = true
		want, runs := w.requestOf(words, 1)
		got, err := w.forward(runs, nil, group.NewLocal(w.members...), weights...)
		w.same(folder, want, got, err)
	}
}

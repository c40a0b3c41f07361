// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage_test

import (
	"bytes"
	"errors"
	"maps"
	"strings"
	"testing"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/native"
	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/agent/engine/torch/torchtest"
	"github.com/distorch/distorch/agent/internal/statetable"
	"github.com/distorch/distorch/agent/offload"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/agent/stage/stagetest"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/wan"
	"github.com/distorch/distorch/model/causal"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/lora"
	"github.com/distorch/distorch/model/tensor"
)

var (
	causalWAN    = wan.Model{Channels: 16, Hidden: 128, Heads: 1, MLP: 64, Context: 64, Blocks: 3, Causal: true}
	videoWords   = map[string]int64{"width": 48, "height": 32, "frames": 8, "text_tokens": 6, "batch": 1, causal.Sink: 1, causal.Window: 3, causal.Caches: 2}
	decoderWords = map[string]int64{"width": 16, "height": 8, "frames": 8}
)

func randomModel(t testing.TB, s engine.Session, p arch.Params, workload map[string]int64) stage.Config {
	m := p.Build(arch.Options{})
	return wholeModel(t, s, m, stage.Checkpoint{File: openFile(t, writeRandom(t, m.Weights()))}, workload)
}

// quantisedWithLoRA returns causalWAN with weights in all quantised formats, and a LoRA on keys and values.
func quantisedWithLoRA(t *testing.T, s engine.Session, mode lora.Mode) stage.Config {
	shapes := causalWAN.Build(arch.Options{}).Weights()
	shapes["patch_embedding.weight"] = tensor.Shape{128, 16, 1, 2, 2}
	m, c := applied(t, openFile(t, stagetest.MixedFormats(t, writeRandom(t, shapes), 0.02)), openFile(t, writeRandom(t, map[string]tensor.Shape{
		"diffusion_model.blocks.1.self_attn.k.lora_up.weight": {128, 4}, "diffusion_model.blocks.1.self_attn.k.lora_down.weight": {4, 128},
		"diffusion_model.blocks.0.self_attn.v.lora_up.weight": {128, 4}, "diffusion_model.blocks.0.self_attn.v.lora_down.weight": {4, 128},
	})), mode)
	return wholeModel(t, s, m, c, videoWords)
}

// checkVideoIsInvariant compares a video on one undisturbed stage with other ways to compute it.
func checkVideoIsInvariant(t *testing.T, cfg stage.Config, words map[string]int64) {
	whole := loadSplit(t, cfg)
	v := newVideo(t, whole, 1, words)
	v.forward.Anew = true
	want := v.play(nil)
	check := func(what string, got []byte) {
		t.Helper()
		if !bytes.Equal(got, want) {
			t.Errorf("%s: the video differs", what)
		}
	}

	v = newVideo(t, whole, 1, words)
	other := v.play(func() { v.seed = uint64(1 - min(v.header.Frame, 1)) })
	if frame := len(want) / 10; bytes.Equal(other[frame:2*frame], want[frame:2*frame]) {
		t.Fatal("the second chunk does not depend on the first")
	}

	v = newVideo(t, whole, 1, words)
	check("a reused cache with denoising and repeated commits", v.play(func() { v.denoise(); v.mustSend(v.header) }))
	check("a split", newVideo(t, loadSplit(t, cfg, 0, 2), 1, words).play(nil))

	cfg.Stored, cfg.Tiers = true, []offload.Tier{{Kind: offload.RAM, Blocks: 1}, {Kind: offload.Disk, FirstBlock: 1, Blocks: 1}}
	check("offloading", newVideo(t, loadSplit(t, cfg), 1, words).play(nil))
}

func checkStates(t *testing.T, s engine.Session) {
	small, err := families.Params("taehv", map[string]string{"channels": "16", "widths": "[8,8,8,8]", "patch": "1", "denormalise": "false"})
	if err != nil {
		t.Fatal(err)
	}
	model, decoder := randomModel(t, s, causalWAN, videoWords), randomModel(t, s, small, decoderWords)
	t.Run("plain", func(t *testing.T) { checkVideoIsInvariant(t, model, videoWords) })
	t.Run("decoder", func(t *testing.T) { checkVideoIsInvariant(t, decoder, decoderWords) })
	t.Run("quantised with a LoRA", func(t *testing.T) { checkVideoIsInvariant(t, quantisedWithLoRA(t, s, lora.Add), videoWords) })
	t.Run("stopped commits", func(t *testing.T) { checkStoppedCommits(t, loadSplit(t, model)) })
	t.Run("interleaved", func(t *testing.T) {
		stages, decoding := loadSplit(t, model), loadSplit(t, decoder)
		want, wantPixels := newVideo(t, stages, 1, videoWords).play(nil), newVideo(t, decoding, 1, decoderWords).play(nil)
		portrait, pixels := newVideo(t, stages, 2, videoWords), make(chan []byte, 1)
		maps.Copy(portrait.words, map[string]int64{"width": 32, "height": 48, causal.Sink: 0, causal.Window: 1})
		go func() {
			defer close(pixels)
			pixels <- newVideo(t, decoding, 1, decoderWords).play(nil)
		}()
		got := newVideo(t, stages, 1, videoWords).play(func() { portrait.commit() })
		if !bytes.Equal(<-pixels, wantPixels) || !bytes.Equal(got, want) {
			t.Error("forwards of other caches change a video")
		}
	})
	t.Run("step cache", func(t *testing.T) {
		v := newVideo(t, loadSplit(t, model), 1, videoWords)
		for chunk, past := range []int64{0, 2, 4, 4} {
			v.commit()
			if r := v.result; (r.Share < 1) != (chunk > 0) || r.Program.Dims[graph.PastDim] != past {
				t.Errorf("chunk %d did %.2f of the work, with the dimensions %v", chunk, r.Share, r.Program.Dims)
			}
		}
	})
	if n := used(s); n != 0 {
		t.Errorf("%v are still in use", n)
	}
}

// checkStoppedCommits overwrites each finished commit with other inputs, and stops that at every point.
func checkStoppedCommits(t *testing.T, stages []*stage.Stage) {
	want := newVideo(t, stages, 1, videoWords).play(nil)
	v, point := newVideo(t, stages, 1, videoWords), 0
	got := v.play(func() {
		v.mustSend(v.header)
		left := 1 + point%6 // before the head, the three blocks and the tail, and at the end
		point++
		v.seed, v.forward.Stop = 9, func() bool { left--; return left < 0 }
		if _, err := v.send(v.header); !errors.Is(err, stage.ErrStopped) {
			t.Fatalf("stop %d: got %v", point, err)
		}
		v.seed, v.forward.Stop = 0, nil
		if _, err := v.send(v.nextHeader()); !errors.Is(err, causal.ErrMissingState) {
			t.Fatalf("stop %d: reading the half-written state: got %v", point, err)
		}
	})
	if !bytes.Equal(got, want) {
		t.Error("stopped commits change the video")
	}
}

func TestStates(t *testing.T) {
	t.Run("native", func(t *testing.T) { checkStates(t, opened(t, plainNative(t, 0), native.CPU)) })
	t.Run("simulated", func(t *testing.T) { checkStates(t, newBox(t, 0, 0, 0).device) })
}

func TestStatesOnPyTorch(t *testing.T) {
	e := torchtest.NewProducts(t, torch.Config{Threads: 1})
	checkStates(t, opened(t, e.Limited(0), native.CPU))
	t.Run("fused kernels and streams", func(t *testing.T) {
		cfg := quantisedWithLoRA(t, opened(t, e.Limited(0), torchtest.StreamsDevice), lora.Merge)
		cfg.Kernels = torchtest.LinearKernels
		checkVideoIsInvariant(t, cfg, videoWords)
	})
	t.Run("the cache is not copied", func(t *testing.T) {
		v := newVideo(t, loadSplit(t, randomModel(t, opened(t, e.Limited(0), native.CPU), causalWAN, videoWords), 1)[:1], 1, videoWords)
		v.set(causal.Sink, 0)
		e.Set(t, torchtest.ProductSettings{Count: true})
		countOps := func() int { v.denoise(); v.commit(); return e.Counts(t).OpsOutside }
		if empty, filled := countOps(), countOps(); filled != empty || empty == 0 {
			t.Errorf("a block has %d operations with cached frames, and %d without", filled, empty)
		}
	})
}

// refuseStaleBindings makes a run fail if a buffer remembers a binding that its program has dropped.
const refuseStaleBindings = `
import worker
def do_run(self, s, cmd, real=worker.Worker.do_run):
    if sum(key not in p.bound for p, key in list(self.buffers[cmd["t"]].users)):
        raise ValueError("the bindings of freed buffers have leaked")
    real(self, s, cmd)
worker.Worker.do_run, main = do_run, worker.main
`

func TestPromptsLeakNothingOnPyTorch(t *testing.T) {
	s := opened(t, torchtest.Engine(t, torch.Config{Threads: 1, More: []torch.Module{{Name: "stale", Text: refuseStaleBindings}}}), native.CPU)
	v := newVideo(t, loadSplit(t, randomModel(t, s, causalWAN, videoWords)), 1, videoWords)
	var usage [2]tensor.Bytes
	for i := range usage {
		for range 5 {
			v.prompt++
			v.commit()
		}
		usage[i] = used(s)
	}
	if usage[0] != usage[1] {
		t.Errorf("memory grew from %v to %v", usage[0], usage[1])
	}
}

func TestRefusedForwardsKeepTheState(t *testing.T) {
	stages := loadSplit(t, randomModel(t, session(t, 0), causalWAN, videoWords))
	v := newVideo(t, stages, 1, videoWords)
	v.commit()
	v.commit()
	for _, c := range []struct {
		change func(*video)
		is     error
		text   string
	}{
		{func(v *video) { v.header.Cache[0] = 7 }, causal.ErrMissingState, "no cache 07"},
		{func(v *video) { v.header.Reads[0] = 7 }, causal.ErrMissingState, "does not hold the state 07"},
		{func(v *video) { v.set("width", 32); v.set("height", 48) }, statetable.ErrInvalid, "size changed from 48x32 to 32x48"},
		{func(v *video) { v.set(causal.Window, 2) }, statetable.ErrInvalid, "sink and window changed from 1 and 3 to 1 and 2"},
		{func(v *video) { v.header.Committed = 5 }, statetable.ErrInvalid, "committed is 5, and must be 4"},
		{func(v *video) { v.header.Reads = causal.ID{} }, statetable.ErrInvalid, "committed is 4, and must be 0"},
		{func(v *video) { v.header.Past = 1 << 31 }, statetable.ErrInvalid, "past is 2147483648, and must be 4"},
		{func(v *video) { v.header.Frame = 3 }, statetable.ErrInvalid, "frame is 3, and must be at least 4"},
		{func(v *video) { v.header.Commits = v.header.Reads }, statetable.ErrInvalid, "commits the id that it reads"},
	} {
		wrong := newVideo(t, stages, 1, videoWords)
		wrong.header = v.header
		c.change(wrong)
		if _, err := wrong.send(wrong.header); !errors.Is(err, c.is) || !strings.Contains(err.Error(), c.text) {
			t.Errorf("got %v, want %q with %q", err, c.is, c.text)
		}
	}
	v.header.Frame += 100 // a quick replay skips frames
	v.commit()
}

func TestNewCacheEvictsFinishedVideosFirst(t *testing.T) {
	stages := loadSplit(t, randomModel(t, session(t, 0), causalWAN, videoWords))
	start := func(cache byte) *video { v := newVideo(t, stages, cache, videoWords); v.commit(); return v }
	oldest, finished := start(1), start(2)
	finished.endRuns()
	leastRecent := start(3)
	oldest.commit()
	start(4)
	oldest.commit()
	for _, v := range []*video{finished, leastRecent} {
		if _, err := v.send(v.header); !errors.Is(err, causal.ErrMissingState) {
			t.Errorf("cache %d: got %v, want a missing state", v.header.Cache[0], err)
		}
	}
}

func TestStatesWhenMemoryMoves(t *testing.T) {
	cfg := randomModel(t, newBox(t, 0, 0, 0).device, causalWAN, videoWords)
	cfg.Turns = true
	stages, ctx := loadSplit(t, cfg), t.Context()
	st, v := stages[0], newVideo(t, stages, 1, videoWords)
	want := v.play(nil)
	got := newVideo(t, stages, 1, videoWords).play(func() {
		restored := st.Restore(ctx)
		if freed, err := st.Lend(ctx, st.Lendable()); err != nil || restored != nil || freed == 0 {
			t.Fatalf("lent %v: %v", freed, errors.Join(restored, err))
		}
	})
	if !bytes.Equal(got, want) {
		t.Error("lending changes the video")
	}
	for _, c := range []struct {
		name string
		drop func() error
	}{
		{"eviction", func() error { return errors.Join(st.EvictToRAM(ctx), st.ReturnFromRAM(ctx, 0)) }},
		{"yield", func() error { return errors.Join(st.Yield(ctx), st.ReturnFromRAM(ctx, 0)) }},
		{"take-over", func() error { v.endRuns(); cfg.Previous = st; copy(stages, loadSplit(t, cfg)); return nil }},
	} {
		if err := c.drop(); err != nil {
			t.Fatal(err)
		}
		if _, err := v.send(v.header); !errors.Is(err, causal.ErrMissingState) {
			t.Errorf("after the %s: got %v, want a missing state", c.name, err)
		}
		if v = newVideo(t, stages, 1, videoWords); !bytes.Equal(v.play(nil), want) {
			t.Errorf("the replay after the %s differs", c.name)
		}
	}
}

func TestFootprintIncludesCaches(t *testing.T) {
	var first []byte
	for _, window := range []int64{0, 40} {
		s, words := newBox(t, 0, 0, 0).device, maps.Clone(videoWords)
		words[causal.Sink], words[causal.Window] = 0, window
		stages := loadSplit(t, randomModel(t, s, causalWAN, words))
		v := newVideo(t, stages, 1, words)
		v.forward.Anew = true
		if out := v.commit(); first == nil {
			first = out
		} else if !bytes.Equal(out, first) {
			t.Error("the first chunk differs if the blocks share one buffer")
		}
		v.commit()
		if need := stages[0].Need().Device; !near5(need, used(s)) {
			t.Errorf("window %d: predicted %v, allocated %v", window, need, used(s))
		}
	}
}

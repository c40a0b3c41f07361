// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package verify_test

import (
	"bytes"
	"math"
	"math/rand/v2"
	"path/filepath"
	"testing"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/agent/engine/torch/torchtest"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/causal"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/taehv"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/verify"
)

// decodeVideo decodes latent frames first to end of a fixed video in chunks, from an empty state. The
// weights are random. The latent has one channel, so that a chunk is a range of its elements.
func decodeVideo(t *testing.T, l verify.Layout, side, first, end, chunk int64) (pixels []byte) {
	t.Helper()
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	rng := rand.New(rand.NewPCG(1, 2))
	draw := func(n int64, deviation float64) (v []float32) {
		for range n {
			v = append(v, float32(rng.NormFloat64()*deviation))
		}
		return v
	}
	params, err := families.Params(taehv.Name, map[string]string{"channels": "1", "widths": "[8,8,8,16]", "patch": "1"})
	check(err)
	m, path := params.Build(arch.Options{}), filepath.Join(t.TempDir(), "decoder.safetensors")
	var weights []safetensors.Data
	shapes := m.Weights()
	for _, name := range arch.SortedKeys(shapes) {
		n, _ := shapes[name].Elements()
		weights = append(weights, safetensors.FromFloat32s(name, shapes[name], draw(n, 1.2/math.Sqrt(max(float64(n/shapes[name][0]), 50)))))
	}
	check(safetensors.WriteFile(path, weights, nil))
	file, err := checkpoint.Open(path)
	check(err)
	defer file.Close()
	dims := graph.Dims{"T": chunk, "h": side, "w": side, graph.CachesDim: 1}
	p, err := graph.Specialise(m, dims, tensor.F32)
	check(err)
	pl, err := verify.NewPipeline(t.Context(), l, stage.Checkpoint{File: file}, p)
	check(err)
	defer pl.Close()
	video, h := draw(end*side*side, 3), causal.Header{Cache: causal.ID{1}}
	for frame := first; frame < end; frame += chunk {
		h.Reads, h.Commits, h.Frame, h.Committed = h.Commits, causal.ID{1, byte(frame)}, uint32(frame), uint32(frame-first)
		h.Past = min(h.Committed, 1)
		out, err := pl.Forward(t.Context(), dims, verify.Tensors{"x": video[frame*side*side:][:chunk*side*side], causal.Input: h.Encode()}, nil)
		check(err)
		pixels = append(pixels, out...)
	}
	return pixels
}

// checkDecoderReplay compares replays in other chunks and on another layout with an undisturbed video.
func checkDecoderReplay(t *testing.T, undisturbed, other verify.Layout) {
	const side, end = 6, 12
	whole := decodeVideo(t, undisturbed, side, 0, end, 3)
	if !bytes.Equal(whole, decodeVideo(t, other, side, 0, end, 2)) {
		t.Error("the frames depend on the chunks or on the layout")
	}
	last := whole[len(whole)/end*(end-1):]
	for replayed, want := range map[int64]bool{taehv.ReplayFrames: true, taehv.ReplayFrames - 1: false} {
		if got := bytes.HasSuffix(decodeVideo(t, other, side, end-1-replayed, end, 1), last); got != want {
			t.Errorf("after a replay of %d latent frames, the next is identical: %v, want %v", replayed, got, want)
		}
	}
}

func TestDecoderReplay(t *testing.T) {
	checkDecoderReplay(t, plain(t), verify.Layout{Engines: []engine.Engine{on(t, best(), 3)}, Stages: 4, Stored: true})
}

func TestDecoderOnPyTorch(t *testing.T) {
	onThreads := func(n int) verify.Layout {
		return verify.Layout{Engines: []engine.Engine{torchtest.Engine(t, torch.Config{Threads: n})}, Stages: n, F16: true}
	}
	l := onThreads(2)
	for _, r := range run(t, l, filepath.Join(goldenRoot, "taehv")) {
		if !r.OK() {
			t.Errorf("%+v", r)
		}
	}
	checkDecoderReplay(t, onThreads(1), l)
}

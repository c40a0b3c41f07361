// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage_test

import (
	"bytes"
	"maps"
	"math"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"testing"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/causal"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
)

func noise(seed uint64, n int64, scale float64) []byte {
	source, values, raw := rand.New(rand.NewPCG(seed, 1)), make([]float32, n), make([]byte, 4*n)
	for i := range values {
		values[i] = float32(source.NormFloat64() * scale)
	}
	tensor.PutF32(raw, values)
	return raw
}

// writeRandom writes a file with random tensors and the metadata of a causal model.
func writeRandom(t testing.TB, shapes map[string]tensor.Shape) string {
	t.Helper()
	var data []safetensors.Data
	for i, name := range arch.SortedKeys(shapes) {
		shape := shapes[name]
		n, _ := shape.Elements()
		data = append(data, safetensors.Data{Entry: safetensors.Entry{Name: name, DType: tensor.F32, Shape: shape}, Bytes: noise(uint64(i), n, 0.7/math.Sqrt(float64(n/shape[0])))})
	}
	path := filepath.Join(t.TempDir(), "random.safetensors")
	if err := safetensors.WriteFile(path, data, map[string]string{"config": `{"transformer": {"causal_ar": true}}`}); err != nil {
		t.Fatal(err)
	}
	return path
}

func openFile(t testing.TB, path string) checkpoint.File {
	t.Helper()
	f, err := checkpoint.Open(path)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { f.Close() })
	return f
}

// wholeModel returns the configuration of one stage with all blocks.
func wholeModel(t testing.TB, s engine.Session, m *graph.Model, c stage.Checkpoint, workload map[string]int64) stage.Config {
	t.Helper()
	dims, err := m.Request(workload)
	if err != nil {
		t.Fatal(err)
	}
	p, err := graph.Specialise(m, dims, tensor.F32)
	if err != nil {
		t.Fatal(err)
	}
	return stage.Config{Session: s, Checkpoint: c, Program: p, Blocks: m.Blocks(), Head: true, Tail: true}
}

// loadSplit loads a whole model as a pipeline that is split before the given blocks.
func loadSplit(t testing.TB, cfg stage.Config, splits ...int) (stages []*stage.Stage) {
	t.Helper()
	bounds := slices.Concat([]int{0}, splits, []int{cfg.Blocks})
	for i, end := range bounds[1:] {
		cfg.FirstBlock, cfg.Blocks, cfg.Head, cfg.Tail = bounds[i], end-bounds[i], i == 0, i == len(splits)
		st, err := stage.Load(t.Context(), cfg)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(st.Close)
		stages = append(stages, st)
	}
	return stages
}

// video is the client of one cache. Its inputs depend on seed and on the frame.
type video struct {
	t       testing.TB
	stages  []*stage.Stage
	runs    []*stage.Run
	words   map[string]int64
	header  causal.Header // of the next commit
	seed    uint64
	prompt  uint64
	forward stage.Forward
	result  stage.Result // of the last stage
}

func newVideo(t testing.TB, stages []*stage.Stage, cache byte, words map[string]int64) *video {
	v := &video{t: t, stages: stages, words: maps.Clone(words), header: causal.Header{Cache: causal.ID{cache}, Commits: causal.ID{1}}}
	t.Cleanup(v.endRuns)
	return v
}

func (v *video) endRuns() {
	for _, r := range v.runs {
		r.Close()
	}
	v.runs = nil
}

// set changes a request parameter, which needs new runs.
func (v *video) set(word string, value int64) {
	if v.words[word] != value {
		v.words[word] = value
		v.endRuns()
	}
}

func (v *video) beginRuns() {
	for _, st := range v.stages[len(v.runs):] {
		dims, err := st.Request(v.words)
		if err != nil {
			v.t.Fatal(err)
		}
		r, err := st.NewRun(v.t.Context(), dims)
		if err != nil {
			v.t.Fatal(err)
		}
		v.runs = append(v.runs, r)
	}
}

// send runs one forward through all stages. A commit has other inputs than a denoising step.
func (v *video) send(h causal.Header) ([]byte, error) {
	v.beginRuns()
	p, f := v.runs[0].Program(), v.forward
	layout, _ := graph.StepLayout(p)
	data := noise(v.seed<<32+uint64(h.Frame)<<8+uint64(h.Commits[0]), int64(layout.Bytes/4), 1)
	for _, in := range layout.Values {
		if values := map[string][]float32{causal.Input: h.Encode(), graph.LoRAStrength: {0.7}}[in.Name]; values != nil {
			tensor.PutF32(data[in.Place.Offset:][:in.Bytes], values)
		}
	}
	var err error
	if f.Conditioning, err = v.stages[0].HostBuffer(graph.ConditioningLayout(p).Bytes); err != nil {
		return nil, err
	}
	defer f.Conditioning.Free()
	copy(f.Conditioning.Host(), noise(v.prompt, int64(f.Conditioning.Bytes()/4), 1))
	for i, st := range v.stages {
		copy(st.Inputs[0].Host(), data)
		if v.result, err = v.runs[i].Do(v.t.Context(), f); err != nil {
			return nil, err
		}
		data = st.Outputs[0].Host()[:v.runs[i].OutputBytes()]
	}
	return bytes.Clone(data), nil
}

func (v *video) mustSend(h causal.Header) []byte {
	v.t.Helper()
	out, err := v.send(h)
	if err != nil {
		v.t.Fatalf("frame %d: %v", h.Frame, err)
	}
	return out
}

func (v *video) denoise() {
	h := v.header
	h.Commits = causal.ID{}
	v.mustSend(h)
}

// nextHeader returns the header that follows the next commit.
func (v *video) nextHeader() causal.Header {
	h := v.header
	h.Frame += uint32(v.words["frames"] / 4)
	h.Reads, h.Committed, h.Past = h.Commits, h.Frame, min(h.Frame, uint32(v.words[causal.Sink]+v.words[causal.Window]))
	h.Commits[0]++
	return h
}

func (v *video) commit() []byte {
	v.t.Helper()
	out := v.mustSend(v.header)
	v.header = v.nextHeader()
	return out
}

// play commits chunks of varying length until the window has rolled twice, changes the prompt on the
// way, and returns all outputs. It calls disturb, which may be nil, before each commit.
func (v *video) play(disturb func()) (out []byte) {
	v.t.Helper()
	for chunk, frames := range []int64{1, 1, 1, 2, 2, 2, 1} {
		v.set("frames", 4*frames)
		if v.prompt = uint64(chunk / 4); disturb != nil {
			disturb()
		}
		out = append(out, v.commit()...)
	}
	return out
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage_test

import (
	"bytes"
	"errors"
	"maps"
	"math"
	"path/filepath"
	"testing"

	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/agent/stage/stagetest"
	"github.com/distorch/distorch/model/codedstate"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/lora"
	"github.com/distorch/distorch/model/tensor"
)

// withStateBits returns the configuration with a coded state, after any further changes of the graph.
func withStateBits(t *testing.T, cfg stage.Config, bits int, changes ...func(*graph.Model)) stage.Config {
	t.Helper()
	m, err := codedstate.Rewrite(cfg.Program.Model, bits)
	if err != nil {
		t.Fatal(err)
	}
	for _, change := range changes {
		change(m)
	}
	if cfg.Program, err = graph.Specialise(m, cfg.Program.Dims, cfg.Program.Compute); err != nil {
		t.Fatal(err)
	}
	return cfg
}

// makeLossless makes every decoder return its encoder's input.
func makeLossless(m *graph.Model) {
	for _, r := range m.Runs {
		encoded := map[graph.ValueID]graph.ValueID{}
		for i, n := range r.Block.Nodes {
			switch n.Op {
			case graph.OpStateEncode:
				encoded[n.Out[0]] = n.In[0]
			case graph.OpStateDecode:
				r.Block.Nodes[i] = graph.Node{Op: graph.OpCast, In: []graph.ValueID{encoded[n.In[0]]}, Out: n.Out}
			}
		}
	}
}

// forwardInStages runs one forward of seeded inputs on the native engine, with a new stage at each split point.
func forwardInStages(t *testing.T, cfg stage.Config, splits ...int) (out []byte) {
	t.Helper()
	cfg.Session = opened(t, plainNative(t, 0), "cpu")
	for i, end := range append(splits, cfg.Blocks) {
		cfg.Blocks, cfg.Head, cfg.Tail = end-cfg.FirstBlock, i == 0, i == len(splits)
		st := load(t, cfg, nil)
		r, f := begin(t, cfg.Session, st, cfg.Program.Dims)
		seeded(f.Conditioning.Host(), 1)
		seeded(st.Inputs[0].Host(), 2)
		copy(st.Inputs[0].Host(), out)
		if _, err := r.Do(t.Context(), f); err != nil {
			t.Fatal(err)
		}
		out, cfg.FirstBlock = bytes.Clone(st.Outputs[0].Host()[:r.OutputBytes()]), end
		r.Close()
		f.Conditioning.Free()
		st.Close()
	}
	return out
}

// relativeL2 returns |got - want| / |want| of two f32 tensors.
func relativeL2(t *testing.T, got, want []byte) float64 {
	t.Helper()
	a, b := make([]float32, len(got)/4), make([]float32, len(want)/4)
	if err := errors.Join(tensor.ToF32(a, got, tensor.F32), tensor.ToF32(b, want, tensor.F32)); err != nil {
		t.Fatal(err)
	}
	var difference, norm float64
	for i := range b {
		difference, norm = math.Hypot(difference, float64(a[i]-b[i])), math.Hypot(norm, float64(b[i]))
	}
	return difference / norm
}

// codedCases returns every golden graph, and FLUX.1's fused projections in several formats and with LoRAs.
func codedCases(t *testing.T) map[string]stage.Config {
	t.Helper()
	cases := goldenModels(t)
	maps.DeleteFunc(cases, func(_ string, c stage.Config) bool { return c.Program.Model.HasCaches() }) // they refuse state bits
	for _, name := range []string{"flux/diffusers", "flux/fp8-scaled", "quantised/flux-fp8-mixed", "quantised/flux-int8-convrot"} {
		path := filepath.Join("..", "..", "model", "arch", "testdata", "golden", name, "model.safetensors")
		cfg := stagetest.Of(t, path, map[string]int64{"width": 272, "height": 256, "text_tokens": 5, "batch": 2}) // two tiles
		cfg.Int8 = true
		cases[name+" in bf16"] = cfg
	}
	b, base := newBox(t, 0, 0, 0), goldenFile(t, "dev", "model.safetensors")
	for _, mode := range []lora.Mode{lora.Add, lora.Merge} {
		cases["all forms of LoRA, "+string(mode)] = fileOn(t, b, base, allForms(t), mode)
		for _, name := range []string{"lora-kohya", "lora-peft"} {
			cases[name+", "+string(mode)] = loraOn(t, b, base, name, mode)
		}
	}
	return cases
}

// The codec's rounding is the only effect of a coded state. It shrinks with more bits, and does not depend
// on the stages.
func TestCodedStateOfEveryFamily(t *testing.T) {
	for name, cfg := range codedCases(t) {
		t.Run(name, func(t *testing.T) {
			exact := forwardInStages(t, cfg)
			if got := forwardInStages(t, withStateBits(t, cfg, 3, makeLossless)); !bytes.Equal(got, exact) {
				t.Errorf("a lossless codec changes the output by %.3g", relativeL2(t, got, exact))
			}
			fourBits := withStateBits(t, cfg, 4)
			whole := forwardInStages(t, fourBits)
			coarse, fine := relativeL2(t, forwardInStages(t, withStateBits(t, cfg, 2)), exact), relativeL2(t, whole, exact)
			t.Logf("relative error: %.3g at 2 bits, %.3g at 4 bits", coarse, fine)
			if cfg.Blocks == 1 {
				return // the first block's copy is exact
			}
			if !(0 < fine && fine < coarse && fine < 0.05) {
				t.Error("4 bits must err by less than 2 bits, and by less than 0.05")
			}
			var everyBlock []int
			for i := 1; i < cfg.Blocks; i++ {
				everyBlock = append(everyBlock, i)
			}
			if !bytes.Equal(forwardInStages(t, fourBits, everyBlock...), whole) {
				t.Error("one stage per block changes the output")
			}
		})
	}
}

// A stage must not reuse rows of a weight that another LoRA was merged into, and prefetches whole weights.
func TestCodedStateAfterAnotherLoRA(t *testing.T) {
	b, base := newBox(t, 0, 0, 0), goldenFile(t, "dev", "model.safetensors")
	var st *stage.Stage
	for _, name := range []string{"lora-kohya", "lora-peft"} {
		cfg := withStateBits(t, loraOn(t, b, base, name, lora.Merge), 3)
		known := cfg.Program.Model.Weights()
		cfg.Checkpoint.Ahead = func(weights []string) {
			for _, w := range weights {
				if known[w] == nil {
					t.Errorf("%s is prefetched, but is no weight of the checkpoint", w)
				}
			}
		}
		fresh := load(t, cfg, nil)
		want := output(t, b.device, fresh, 0)
		fresh.Close()
		if st = load(t, cfg, st); !bytes.Equal(output(t, b.device, st, 0), want) {
			t.Errorf("%s: the output differs from that of a stage loaded from the files", name)
		}
	}
	st.Close()
}

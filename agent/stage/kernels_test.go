// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage_test

import (
	"bytes"
	"math"
	"path/filepath"
	"strings"
	"testing"

	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/agent/engine/torch/torchtest"
	"github.com/distorch/distorch/agent/offload"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/agent/stage/stagetest"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/lora"
	"github.com/distorch/distorch/model/tensor"
)

// mixedFile opens the golden FLUX with layers in every format that a kernel multiplies.
func mixedFile(t *testing.T, inputScale float32) checkpoint.File {
	t.Helper()
	f, err := checkpoint.Open(stagetest.MixedFormats(t, filepath.Join("..", "..", "model", "arch", "testdata", "golden", "flux", "dev", "model.safetensors"), inputScale))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { f.Close() })
	return f
}

// checkLinearKernels runs a model with all linear kernels and a LoRA, in every tier. Each stage takes
// over from the one before it.
func checkLinearKernels(t *testing.T, e *torchtest.Products) {
	s, b, file := opened(t, e.Limited(0), torchtest.StreamsDevice), newBox(t, 0, 0, 0), mixedFile(t, 0.02)
	b.peer = opened(t, e.Limited(0), torchtest.StreamsDevice)
	config := func(file checkpoint.File, mode lora.Mode, kernels string) stage.Config {
		cfg := loraOn(t, b, file, "lora-peft", mode)
		cfg.Session, cfg.Kernels = s, kernels
		return cfg
	}
	var st *stage.Stage
	defer func() {
		if st != nil {
			st.Close()
		}
	}()
	next := func(cfg stage.Config, takeOver bool) []byte {
		if !takeOver && st != nil {
			st.Close()
			st = nil
		}
		st = load(t, cfg, st)
		return output(t, s, st, 0.7)
	}

	dequantised := next(config(file, lora.Add, ""), false)
	want := next(config(file, lora.Add, torchtest.LinearKernels), true)
	if off := apart(t, want, dequantised); !(off > 1e-4 && off < 0.1) {
		t.Errorf("the kernels change the output by %g, want 1e-4 to 0.1", off)
	}
	for _, stored := range []bool{false, true} {
		cfg := config(file, lora.Add, torchtest.LinearKernels)
		cfg.Stored = stored
		cfg.Tiers = []offload.Tier{b.tier(offload.Donor, 0, 1), b.tier(offload.RAM, 1, 1), b.tier(offload.Remote, 2, 1), b.tier(offload.Disk, 3, 1)}
		if !bytes.Equal(next(cfg, true), want) {
			t.Errorf("stored %t: offloading changes the output", stored)
		}
	}
	for name, cfg := range map[string]stage.Config{
		"a merged LoRA":      config(file, lora.Merge, torchtest.LinearKernels),
		"other input scales": config(mixedFile(t, 0.03), lora.Add, torchtest.LinearKernels),
	} {
		next(config(file, lora.Add, torchtest.LinearKernels), false)
		if got := next(cfg, true); bytes.Equal(got, want) || !bytes.Equal(got, next(cfg, false)) {
			t.Errorf("%s: the output after a take-over is not that of the new files", name)
		}
	}
}

// checkCodesStayInPlace runs a plan in the stored form. A stage whose kernels multiply the codes must
// copy no weights during a forward, whereas a stage without the kernels copies all of them.
func checkCodesStayInPlace(t *testing.T, e *torchtest.Products) {
	s, b := opened(t, e.Limited(0), torchtest.StreamsDevice), newBox(t, 0, 0, 0)
	file, err := checkpoint.Open(stagetest.ScaledFP8(t, goldenFile(t, "dev", "model.safetensors").Path()))
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	run := func(stored bool, kernels string) (out []byte, copies uint64, peak tensor.Bytes) {
		cfg := b.config()
		cfg.Session, cfg.Checkpoint, cfg.Stored, cfg.Kernels = s, stage.Checkpoint{File: file}, stored, kernels
		st := load(t, cfg, nil)
		defer st.Close()
		out, traffic := output(t, s, st, 0), st.Traffic()
		return out, traffic.Total().Uses, st.Need().Device
	}
	want, _, packedPeak := run(false, "fp8=torch")
	if got, copies, peak := run(true, "fp8=torch"); !bytes.Equal(got, want) || copies > 0 || peak != packedPeak {
		t.Errorf("with the kernel: %d copies, a peak of %v instead of %v, equal output: %t", copies, peak, packedPeak, bytes.Equal(got, want))
	}
	if _, copies, _ := run(true, ""); copies == 0 {
		t.Error("weights that need dequantisation were not kept in the stored form")
	}
}

func TestLinearKernelsOnPyTorch(t *testing.T) {
	e := torchtest.NewProducts(t, torch.Config{Threads: 1})
	t.Run("codes stay in place", func(t *testing.T) { checkCodesStayInPlace(t, e) })
	t.Run("tiers and LoRAs", func(t *testing.T) { checkLinearKernels(t, e) })
	t.Run("take-over of int8 codes", func(t *testing.T) { takeOverInt8(t, opened(t, e.Limited(0), torchtest.StreamsDevice)) })
}

func TestKernelsAreRefusedByName(t *testing.T) {
	b := newBox(t, 0, 0, 0)
	for _, c := range []struct {
		scale         float32
		kernels, want string
	}{
		{float32(math.NaN()), "fp8=torch", "is not a positive number, and the fp8 kernel needs it; download the file again"},
		{0, "nvfp4=kitchen", "is not a positive number, and the nvfp4 kernel needs it"},
		{-2, "fp8=torch", `the input scale of weight "double_blocks.0.`},
		{0.02, "fp8=torch", "the native engine does not have the kernels fp8=torch"},
		{0.02, "fp8=other", `kernel "fp8=other" is unknown`},
	} {
		cfg := loraOn(t, b, mixedFile(t, c.scale), "lora-peft", lora.Add)
		load(t, cfg, nil).Close() // Without kernels, the input scales are not used.
		cfg.Kernels = c.kernels
		if _, err := stage.Load(t.Context(), cfg); err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("input scale %g with %s: got %v, want an error with %q", c.scale, c.kernels, err, c.want)
		}
	}
}

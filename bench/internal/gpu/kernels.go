// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package gpu

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"github.com/distorch/distorch/agent/catalog"
	torchengine "github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/agent/trial"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/pytorch"
	"github.com/distorch/distorch/bench/internal/synthetic"
	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/test/support/weights"
)

// comfyForwardScript runs ComfyUI's side. It is not embedded, because it imports ComfyUI and is
// therefore under the GPL.
const comfyForwardScript = "comfyui/tests/bench_forward.py"

// kernelParts returns a part of `bench gpu` for each kernel, named like kernel-int8.
func (g *gpuBench) kernelParts() (parts []gpuPart) {
	for _, k := range kernels.Candidates() {
		if k.Role == kernels.State { // ComfyUI has no counterpart. The part "codec" measures it.
			continue
		}
		parts = append(parts, gpuPart{"kernel-" + string(k.Role), func(ctx context.Context) error { return g.kernelFigure(ctx, k) }})
	}
	return parts
}

// comfyLayerFormat returns ComfyUI's description of the layers with which it does the work of a
// role. Nil means bf16 weights.
func comfyLayerFormat(role kernels.Role) map[string]any {
	return map[kernels.Role]map[string]any{
		kernels.Int8:       {"format": "int8_tensorwise", "convrot": true, "convrot_groupsize": 256},
		kernels.FP8:        {"format": "float8_e4m3fn"},
		kernels.MXFP8:      {"format": "mxfp8"},
		kernels.NVFP4:      {"format": "nvfp4"},
		kernels.Dequantise: {"format": "float8_e4m3fn", "full_precision_matrix_mult": true},
	}[role]
}

// kernelFigure alternates forwards that use a kernel with ComfyUI's forwards of the same file. The
// model has FLUX.1's width and few blocks, so that both sides fit on a GPU of 8 GB together.
func (g *gpuBench) kernelFigure(ctx context.Context, k kernels.Kernel) (err error) {
	if g.o.ComfyUI == "" {
		g.r.Note("%v: skipped, because -comfyui names no ComfyUI to compare with", k)
		return nil
	}
	e, err := g.engine(ctx, 0)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, e.Close()) }()
	set, err := g.kernelsWith(ctx, e, k)
	if err != nil || set == nil {
		return err
	}
	z := g.z
	z.double, z.single = 2, 4
	path := filepath.Join(g.o.Dir, "kernel.safetensors")
	comfy, version, err := g.startComfyUI(ctx, z, k.Role, path)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, comfy.Close()) }()
	file, err := checkpoint.Open(path)
	if err != nil {
		return err
	}
	defer file.Close()
	known, err := catalog.Recognise(file)
	if err != nil {
		return err
	}
	program, err := synthetic.Specialise(z.model(), tensor.BF16, z.wide, z.high, z.text)
	if err != nil {
		return err
	}
	h, err := openHost(ctx, e, g.device, nil, program, func(c *stage.Config) {
		c.Checkpoint, c.Kernels = stage.Checkpoint{File: file, Source: known.Source}, set.String()
		c.Stored = k.Role == kernels.Dequantise // ComfyUI dequantises in every forward too.
	})
	if err != nil {
		return err
	}
	defer h.Close()
	if err := comfy.shareInputs(h, program); err != nil {
		return err
	}
	return g.compareWithComfyUI(ctx, h, comfy, k, fmt.Sprintf("%d+%d blocks with %v; ComfyUI %s", z.double, z.single, set, version))
}

// kernelsWith returns the kernels of a forward that measures k: k itself, and fused norms where the
// precision comfyui would add them. It returns nil if the device cannot run k.
func (g *gpuBench) kernelsWith(ctx context.Context, e *torchengine.Engine, k kernels.Kernel) (kernels.Set, error) {
	if g.trials == nil {
		results, err := trial.Run(ctx, e, g.device, trial.Options{DTypes: []tensor.DType{tensor.BF16}})
		if err != nil {
			return nil, err
		}
		for _, r := range results {
			g.trials = append(g.trials, r.Trial)
		}
	}
	set := kernels.Choose(kernels.ComfyUI, nil, kernels.Model{}, kernels.Device{}, g.trials)
	set[k.Role] = k.Name
	if err := g.trials.Check(set); err != nil {
		g.r.Note("skipped: %v", err)
		return nil, nil //nolint:nilnil // A GPU need not have every kernel.
	}
	return set, nil
}

// comfyui.Start lets ComfyUI write a model to path in the format for a role, and load it.
func (g *gpuBench) startComfyUI(ctx context.Context, z size, role kernels.Role, path string) (_ *eager, version string, err error) {
	source := filepath.Join(g.o.Dir, "kernel-source.safetensors")
	if _, err := os.Stat(source); err != nil {
		if err := weights.Write(source, weights.Entries(z.model(), func(string) tensor.DType { return tensor.BF16 })); err != nil {
			return nil, "", err
		}
	}
	if _, err := os.Stat(comfyForwardScript); err != nil {
		return nil, "", fmt.Errorf("%w; run the kernel parts from the root of the repository", err)
	}
	args := []string{comfyForwardScript, g.o.ComfyUI, "--bf16-unet"}
	if g.device == "cpu" {
		args = append(args, "--cpu")
	}
	if role == kernels.Attention {
		args = append(args, "--use-ck-attention")
	} else {
		args = append(args, "--use-pytorch-cross-attention")
	}
	cmd := pytorch.WithThreads(exec.CommandContext(ctx, g.o.Python, args...), g.o.Threads)
	if index, isCUDA := strings.CutPrefix(string(g.device), "cuda:"); isCUDA && os.Getenv("CUDA_VISIBLE_DEVICES") == "" {
		cmd.Env = append(cmd.Env, "CUDA_DEVICE_ORDER=PCI_BUS_ID", "CUDA_VISIBLE_DEVICES="+index)
	}
	process, err := pytorch.Start(cmd)
	if err != nil {
		return nil, "", err
	}
	var loaded struct {
		Version string `json:"comfyui"`
	}
	request := map[string]any{"op": "load", "source": source, "target": path, "format": comfyLayerFormat(role), "width": z.wide, "height": z.high, "text": z.text}
	if err := process.Ask(request, &loaded); err != nil {
		return nil, "", errors.Join(err, process.Close())
	}
	return &eager{Process: process, dir: g.o.Dir}, loaded.Version, nil
}

// maxComfyDifference bounds the difference of the outputs, relative to the largest value. It allows
// for inputs in 4 bits, and shows that both sides compute the same model.
const maxComfyDifference = 0.25

func (g *gpuBench) compareWithComfyUI(ctx context.Context, h *synthetic.Chain, comfy *eager, k kernels.Kernel, detail string) error {
	times, err := harness.Alternate(ctx, g.o.Rounds, h.Forward, comfy.Forward)
	if err != nil {
		return err
	}
	difference, err := comfy.distance(h.Output())
	if err != nil {
		return err
	}
	if d := h.Sessions[0].Device(); !d.Unified {
		g.r.GPU = d.Model
	}
	g.r.Ratio(fmt.Sprintf("step with %v ÷ ComfyUI", k), harness.MedianRatio(times[1], times[0]), "%s and %s; %s; outputs differ by %.2g",
		harness.Seconds(harness.Median(times[0])), harness.Seconds(harness.Median(times[1])), detail, difference)
	if difference > maxComfyDifference {
		return fmt.Errorf("the outputs differ by %.3g, and at most %.3g is allowed", difference, maxComfyDifference)
	}
	return nil
}

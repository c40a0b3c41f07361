// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
)

// causalScript runs ComfyUI's side, and answers as recordedScript does.
const causalScript = "comfyui/tests/bench_causal.py"

// streamComfyFigure compares a chunk of ComfyUI's sampler ar_video on one PyTorch agent with a local MODEL's.
// ComfyUI, the coordinator and the agent share one core, so all overhead counts.
func streamComfyFigure(ctx context.Context, o *options, r *report) (err error) {
	if o.comfyui == "" {
		return errors.New("the part comfyui needs a checkout of ComfyUI: give it with -comfyui, and its Python with -python")
	}
	cmd := exec.CommandContext(ctx, o.python, filepath.FromSlash(causalScript), o.comfyui, "--cpu", "--use-pytorch-cross-attention")
	cmd.Env = append(os.Environ(), "OMP_NUM_THREADS=1", "MKL_NUM_THREADS=1")
	comfy, err := startPython(cmd)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, comfy.close()) }()
	single := *o
	single.threads = 1
	var answer recordedAnswer
	c, err := loadRecorded(ctx, &single, comfy, "causal", &answer)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.Stop()) }()
	err = pinTree(cmd.Process.Pid, 0)
	for _, p := range c.Processes() {
		err = errors.Join(err, pinTree(p.PID(), 0))
	}
	if err != nil {
		return err
	}
	times, err := alternate(ctx, o.rounds, recordedSide(comfy, "chunk", "cluster"), recordedSide(comfy, "chunk", "local"))
	if err != nil {
		return err
	}
	if err := comfy.ask(map[string]any{"op": "compare"}, &answer); err != nil {
		return err
	}
	if limit := 1e-4; answer.Difference > limit {
		return fmt.Errorf("the latents differ by %.3g, and the limit is %g", answer.Difference, limit)
	}
	r.figure("chunk on one PyTorch agent ÷ ComfyUI's own", medianRatio(times[1], times[0]), target{1.03, true},
		"%s and %s; 2 blocks of WAN 1.3B at 320×192, 4 steps and a commit, f32, one core; latents differ by %.2g",
		seconds(median(times[0])), seconds(median(times[1])), answer.Difference)
	return nil
}

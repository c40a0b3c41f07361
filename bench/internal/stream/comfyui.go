// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stream

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"

	"github.com/distorch/distorch/bench/internal/cores"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/pytorch"
	"github.com/distorch/distorch/bench/internal/recorded"
)

// causalScript runs ComfyUI's side, and answers as recordedScript does.
const causalScript = "comfyui/tests/bench_causal.py"

// streamComfyFigure compares a chunk of ComfyUI's sampler ar_video on one PyTorch agent with a local MODEL's.
// ComfyUI, the coordinator and the agent share one core, so all overhead counts.
func streamComfyFigure(ctx context.Context, o *harness.Options, r *harness.Report) (err error) {
	if o.ComfyUI == "" {
		return errors.New("the part comfyui needs a checkout of ComfyUI: give it with -comfyui, and its Python with -python")
	}
	cmd := exec.CommandContext(ctx, o.Python, filepath.FromSlash(causalScript), o.ComfyUI, "--cpu", "--use-pytorch-cross-attention")
	cmd.Env = append(os.Environ(), "OMP_NUM_THREADS=1", "MKL_NUM_THREADS=1")
	comfy, err := pytorch.Start(cmd)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, comfy.Close()) }()
	single := *o
	single.Threads = 1
	var answer recorded.Answer
	c, err := recorded.Load(ctx, &single, comfy, "causal", &answer)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.Stop()) }()
	err = cores.PinTree(cmd.Process.Pid, 0)
	for _, p := range c.Processes() {
		err = errors.Join(err, cores.PinTree(p.PID(), 0))
	}
	if err != nil {
		return err
	}
	times, err := harness.Alternate(ctx, o.Rounds, recorded.NewSide(comfy, "chunk", "cluster"), recorded.NewSide(comfy, "chunk", "local"))
	if err != nil {
		return err
	}
	if err := comfy.Ask(map[string]any{"op": "compare"}, &answer); err != nil {
		return err
	}
	if limit := 1e-4; answer.Difference > limit {
		return fmt.Errorf("the latents differ by %.3g, and the limit is %g", answer.Difference, limit)
	}
	r.Figure("chunk on one PyTorch agent ÷ ComfyUI's own", harness.MedianRatio(times[1], times[0]), harness.Target{Want: 1.03, IsMax: true},
		"%s and %s; 2 blocks of WAN 1.3B at 320×192, 4 steps and a commit, f32, one core; latents differ by %.2g",
		harness.Seconds(harness.Median(times[0])), harness.Seconds(harness.Median(times[1])), answer.Difference)
	return nil
}

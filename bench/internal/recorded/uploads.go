// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package recorded

import (
	"context"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"

	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/pytorch"
	"github.com/distorch/distorch/internal/base/netns"
	"github.com/distorch/distorch/internal/testing/cluster"
)

// uploadScript runs ComfyUI's side of uploadFigures.
const uploadScript = "comfyui/tests/bench_uploads.py"

// uploadFigures measures the traffic of another pack's adapter. ComfyUI is on one host, and the
// coordinator and an agent are on another, behind a link of 1 Gbit/s.
func uploadFigures(ctx context.Context, o *harness.Options, r *harness.Report) (err error) {
	models := filepath.Join(o.Dir, "uploads")
	if err := os.Mkdir(models, 0o700); err != nil {
		return err
	}
	c, err := cluster.Start(ctx, cluster.Config{
		Binary: o.Binary, Dir: o.Dir, Models: models, Network: netns.Options{Hosts: 2, BitsPerSecond: harness.Gigabit},
		Env: []string{"DISTORCH_AGENT_ENGINE=torch", "DISTORCH_AGENT_TORCH_PYTHON=" + o.Python},
	})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.Stop()) }()
	cmd := exec.CommandContext(ctx, o.Python, filepath.FromSlash(uploadScript), o.ComfyUI, "--cpu", "--use-pytorch-cross-attention")
	cmd.Env = append(os.Environ(), "OMP_NUM_THREADS="+strconv.Itoa(o.Threads))
	var comfy *pytorch.Process
	if err := c.Network.Hosts()[1].Do(func() (err error) { comfy, err = pytorch.Start(cmd); return err }); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, comfy.Close()) }()
	var got struct {
		Tensors                                int
		Bytes, Seconds, Plain, Patched, Growth float64
	}
	file := filepath.Join(models, "small.safetensors")
	if err := comfy.Ask(map[string]any{"op": "write_small", "file": file}, &got); err != nil {
		return err
	}
	if err := c.Join(ctx, 0, cluster.Member{Name: "a", Threads: o.Threads}); err != nil {
		return err
	}
	line, err := c.Command(ctx, "token", "create", "--client", "bench")
	if err != nil {
		return err
	}
	if err := comfy.Ask(map[string]any{"op": "measure", "file": file, "connection": string(line)}, &got); err != nil {
		return err
	}
	r.Figure("bytes of a later step with an adapter ÷ without", got.Patched/got.Plain, harness.Target{Want: 1.2, IsMax: true},
		"%.0f kB and %.0f kB on ComfyUI's link; an adapter of %.2f GB in %d tensors", got.Patched/1e3, got.Plain/1e3, got.Bytes/1e9, got.Tensors)
	r.Figure("first upload of the adapter ÷ 1 Gbit/s", 8*got.Bytes/got.Seconds/harness.Gigabit, harness.Target{Want: 0.8},
		"%.1f s, hashing included; ComfyUI's peak memory grows by %.0f MB", got.Seconds, got.Growth/1e6)
	return nil
}

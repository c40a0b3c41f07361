// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package recorded compares recorded models with a local ComfyUI.
//
// The command bench and the package stream import it.
package recorded

import (
	"context"
	"errors"
	"fmt"
	"math"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"time"

	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/pytorch"
	"github.com/distorch/distorch/internal/models/recording"
	"github.com/distorch/distorch/internal/testing/cluster"
)

// recordedScript runs ComfyUI's side. Like comfyForwardScript, it is not embedded.
const recordedScript = "comfyui/tests/bench_recorded.py"

// Measure measures models that the node pack records, in a real ComfyUI on the CPU.
func Measure(ctx context.Context, o *harness.Options, r *harness.Report) (err error) {
	if o.ComfyUI == "" {
		return errors.New("give a checkout of ComfyUI with -comfyui, and its Python with -python")
	}
	threads := strconv.Itoa(o.Threads)
	cmd := exec.CommandContext(ctx, o.Python, filepath.FromSlash(recordedScript), o.ComfyUI, "--cpu", "--use-pytorch-cross-attention")
	cmd.Env = append(os.Environ(), "OMP_NUM_THREADS="+threads, "MKL_NUM_THREADS="+threads)
	comfy, err := pytorch.Start(cmd)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, comfy.Close()) }()
	if o.Parts.MatchString("recording") { // first, because it measures the process's peak memory
		err = recordingFigures(ctx, o, r, comfy)
	}
	if o.Parts.MatchString("sdxl") {
		err = errors.Join(err, operationFigures(ctx, o, r, comfy))
	}
	if o.Parts.MatchString("step") {
		err = errors.Join(err, recordedStepFigures(ctx, o, r, comfy))
	}
	if o.Parts.MatchString("upload") {
		err = errors.Join(err, uploadFigures(ctx, o, r))
	}
	return err
}

// Answer has the fields of all answers of recordedScript.
type Answer struct {
	Bytes      float64 `json:"bytes"`
	Growth     float64 `json:"growth"`
	Operations int     `json:"operations"`
	Forecast   float64 `json:"forecast"`
	Seconds    float64 `json:"seconds"`
	Difference float64 `json:"difference"`
}

// Load has ComfyUI write a model, starts one agent with it, and has ComfyUI load it from there.
func Load(ctx context.Context, o *harness.Options, comfy *pytorch.Process, name string, answer *Answer) (*cluster.Cluster, error) {
	models := filepath.Join(o.Dir, name)
	file := filepath.Join(models, name+".safetensors")
	if err := os.Mkdir(models, 0o700); err != nil {
		return nil, err
	}
	if err := comfy.Ask(map[string]any{"op": "write_" + name, "file": file}, answer); err != nil {
		return nil, err
	}
	env := []string{"DISTORCH_AGENT_ENGINE=torch", "DISTORCH_AGENT_TORCH_PYTHON=" + o.Python}
	c, err := cluster.Start(ctx, cluster.Config{Binary: o.Binary, Dir: o.Dir, Models: models, Env: env}, cluster.Member{Name: "a", Threads: o.Threads})
	if err != nil {
		return nil, err
	}
	line, err := c.Command(ctx, "token", "create", "--client", "bench")
	if err == nil {
		err = comfy.Ask(map[string]any{"op": "load_" + name, "file": file, "connection": string(line)}, answer)
	}
	if err != nil {
		return nil, errors.Join(err, c.Stop())
	}
	return c, nil
}

// NewSide returns a side that recordedScript times.
func NewSide(comfy *pytorch.Process, op, name string) harness.Side {
	return func(context.Context) (time.Duration, error) {
		var answer Answer
		err := comfy.Ask(map[string]any{"op": op, "side": name}, &answer)
		return time.Duration(answer.Seconds * float64(time.Second)), err
	}
}

// recordingFigures measures what recording a full-size FLUX.1 costs in ComfyUI's process.
func recordingFigures(ctx context.Context, o *harness.Options, r *harness.Report, comfy *pytorch.Process) error {
	var full Answer
	c, err := Load(ctx, o, comfy, "full", &full)
	if err != nil {
		return err
	}
	if err := c.Stop(); err != nil { // it only had to serve the header
		return err
	}
	r.Figure("growth of ComfyUI's memory ÷ size of FLUX.1", full.Growth/full.Bytes, harness.Target{Want: 0.05, IsMax: true},
		"peak of %.0f MB for loading and three recorded forwards at 1024×1024; a sparse file of %.1f GB", full.Growth/1e6, full.Bytes/1e9)
	times, err := harness.Alternate(ctx, o.Rounds,
		NewSide(comfy, "forward", "recording"), NewSide(comfy, "forward", "meta"), NewSide(comfy, "forward", "narrow"))
	if err != nil {
		return err
	}
	for i, baseline := range []string{"on meta tensors", "with blocks 16 wide"} {
		r.Figure("recording FLUX.1 ÷ ComfyUI's forward "+baseline, harness.MedianRatio(times[i+1], times[0]), harness.Target{Want: 3, IsMax: true},
			"%s and %s; %d operations at 1024×1024", harness.Seconds(harness.Median(times[0])), harness.Seconds(harness.Median(times[i+1])), full.Operations)
	}
	return nil
}

// operationFigures measures the fixed costs of SDXL's operations in ComfyUI and in the worker. The
// baseline is ComfyUI's forward of a narrow SDXL, which has the same operations and little arithmetic.
func operationFigures(ctx context.Context, o *harness.Options, r *harness.Report, comfy *pytorch.Process) (err error) {
	var sdxl Answer
	if err := comfy.Ask(map[string]any{"op": "load_sdxl"}, &sdxl); err != nil {
		return err
	}
	c, err := Load(ctx, o, comfy, "narrow", new(Answer))
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.Stop()) }()
	times, err := harness.Alternate(ctx, o.Rounds,
		NewSide(comfy, "forward", "narrow_sdxl"), NewSide(comfy, "forward", "sdxl"), NewSide(comfy, "compute", "worker"))
	if err != nil {
		return err
	}
	for i, f := range []struct {
		name            string
		limit, forecast float64
	}{
		{"recording SDXL", 3, recording.RecordSeconds(1)},
		{"the worker's forward of a narrow SDXL", 1.1, recording.IssueSeconds(1)},
	} {
		took := harness.Median(times[i+1])
		r.Figure(f.name+" ÷ ComfyUI's narrow forward", harness.MedianRatio(times[0], times[i+1]), harness.Target{Want: f.limit, IsMax: true},
			"%s and %s; %.1f µs for each of %d operations; the forecast assumes %.0f µs",
			harness.Seconds(took), harness.Seconds(harness.Median(times[0])), 1e6*took.Seconds()/float64(sdxl.Operations), sdxl.Operations, 1e6*f.forecast)
	}
	return nil
}

// recordedStepFigures compares a recorded step on one agent with ComfyUI's own, and with its forecast.
func recordedStepFigures(ctx context.Context, o *harness.Options, r *harness.Report, comfy *pytorch.Process) (err error) {
	var medium Answer
	c, err := Load(ctx, o, comfy, "medium", &medium)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.Stop()) }()
	times, err := harness.Alternate(ctx, o.Rounds, NewSide(comfy, "step", "cluster"), NewSide(comfy, "step", "local"))
	if err != nil {
		return err
	}
	if err := comfy.Ask(map[string]any{"op": "compare"}, &medium); err != nil {
		return err
	}
	// ComfyUI runs with MKL's default mode, and the worker with its reproducible mode, which rounds differently.
	if limit := 1e-4; medium.Difference > limit {
		return fmt.Errorf("the outputs differ by %.3g, and the limit is %g", medium.Difference, limit)
	}
	step := harness.Median(times[0])
	r.Figure("recorded step on one agent ÷ local ComfyUI", harness.MedianRatio(times[1], times[0]), harness.Target{Want: 1.1, IsMax: true},
		"%s and %s; 4+8 blocks of FLUX.1, 1024 wide, 1280 tokens, f32, %d threads; outputs differ by %.2g",
		harness.Seconds(step), harness.Seconds(harness.Median(times[1])), o.Threads, medium.Difference)
	r.Figure("forecast error, recorded step", math.Abs(medium.Forecast/step.Seconds()-1), harness.Target{Want: 0.15, IsMax: true},
		"forecast %.4g s, measured %s", medium.Forecast, harness.Seconds(step))
	return nil
}

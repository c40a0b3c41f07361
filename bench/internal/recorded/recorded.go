// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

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

	"github.com/distorch/distorch/bench/cluster"
	"github.com/distorch/distorch/internal/models/recording"
)

// recordedScript runs ComfyUI's side. Like comfyForwardScript, it is not embedded.
const recordedScript = "comfyui/tests/bench_recorded.py"

// recordedFigures measures models that the node pack records, in a real ComfyUI on the CPU.
func recordedFigures(ctx context.Context, o *options, r *report) (err error) {
	if o.comfyui == "" {
		return errors.New("give a checkout of ComfyUI with -comfyui, and its Python with -python")
	}
	threads := strconv.Itoa(o.threads)
	cmd := exec.CommandContext(ctx, o.python, filepath.FromSlash(recordedScript), o.comfyui, "--cpu", "--use-pytorch-cross-attention")
	cmd.Env = append(os.Environ(), "OMP_NUM_THREADS="+threads, "MKL_NUM_THREADS="+threads)
	comfy, err := startPython(cmd)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, comfy.close()) }()
	if o.parts.MatchString("recording") { // first, because it measures the process's peak memory
		err = recordingFigures(ctx, o, r, comfy)
	}
	if o.parts.MatchString("sdxl") {
		err = errors.Join(err, operationFigures(ctx, o, r, comfy))
	}
	if o.parts.MatchString("step") {
		err = errors.Join(err, recordedStepFigures(ctx, o, r, comfy))
	}
	if o.parts.MatchString("upload") {
		err = errors.Join(err, uploadFigures(ctx, o, r))
	}
	return err
}

// recordedAnswer has the fields of all answers of recordedScript.
type recordedAnswer struct {
	Bytes      float64 `json:"bytes"`
	Growth     float64 `json:"growth"`
	Operations int     `json:"operations"`
	Forecast   float64 `json:"forecast"`
	Seconds    float64 `json:"seconds"`
	Difference float64 `json:"difference"`
}

// loadRecorded has ComfyUI write a model, starts one agent with it, and has ComfyUI load it from there.
func loadRecorded(ctx context.Context, o *options, comfy *torch, name string, answer *recordedAnswer) (*cluster.Cluster, error) {
	models := filepath.Join(o.dir, name)
	file := filepath.Join(models, name+".safetensors")
	if err := os.Mkdir(models, 0o700); err != nil {
		return nil, err
	}
	if err := comfy.ask(map[string]any{"op": "write_" + name, "file": file}, answer); err != nil {
		return nil, err
	}
	env := []string{"DISTORCH_AGENT_ENGINE=torch", "DISTORCH_AGENT_TORCH_PYTHON=" + o.python}
	c, err := cluster.Start(ctx, cluster.Config{Binary: o.binary, Dir: o.dir, Models: models, Env: env}, cluster.Member{Name: "a", Threads: o.threads})
	if err != nil {
		return nil, err
	}
	line, err := c.Command(ctx, "token", "create", "--client", "bench")
	if err == nil {
		err = comfy.ask(map[string]any{"op": "load_" + name, "file": file, "connection": string(line)}, answer)
	}
	if err != nil {
		return nil, errors.Join(err, c.Stop())
	}
	return c, nil
}

// recordedSide returns a side that recordedScript times.
func recordedSide(comfy *torch, op, name string) side {
	return func(context.Context) (time.Duration, error) {
		var answer recordedAnswer
		err := comfy.ask(map[string]any{"op": op, "side": name}, &answer)
		return time.Duration(answer.Seconds * float64(time.Second)), err
	}
}

// recordingFigures measures what recording a full-size FLUX.1 costs in ComfyUI's process.
func recordingFigures(ctx context.Context, o *options, r *report, comfy *torch) error {
	var full recordedAnswer
	c, err := loadRecorded(ctx, o, comfy, "full", &full)
	if err != nil {
		return err
	}
	if err := c.Stop(); err != nil { // it only had to serve the header
		return err
	}
	r.figure("growth of ComfyUI's memory ÷ size of FLUX.1", full.Growth/full.Bytes, target{0.05, true},
		"peak of %.0f MB for loading and three recorded forwards at 1024×1024; a sparse file of %.1f GB", full.Growth/1e6, full.Bytes/1e9)
	times, err := alternate(ctx, o.rounds,
		recordedSide(comfy, "forward", "recording"), recordedSide(comfy, "forward", "meta"), recordedSide(comfy, "forward", "narrow"))
	if err != nil {
		return err
	}
	for i, baseline := range []string{"on meta tensors", "with blocks 16 wide"} {
		r.figure("recording FLUX.1 ÷ ComfyUI's forward "+baseline, medianRatio(times[i+1], times[0]), target{3, true},
			"%s and %s; %d operations at 1024×1024", seconds(median(times[0])), seconds(median(times[i+1])), full.Operations)
	}
	return nil
}

// operationFigures measures the fixed costs of SDXL's operations in ComfyUI and in the worker. The
// baseline is ComfyUI's forward of a narrow SDXL, which has the same operations and little arithmetic.
func operationFigures(ctx context.Context, o *options, r *report, comfy *torch) (err error) {
	var sdxl recordedAnswer
	if err := comfy.ask(map[string]any{"op": "load_sdxl"}, &sdxl); err != nil {
		return err
	}
	c, err := loadRecorded(ctx, o, comfy, "narrow", new(recordedAnswer))
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.Stop()) }()
	times, err := alternate(ctx, o.rounds,
		recordedSide(comfy, "forward", "narrow_sdxl"), recordedSide(comfy, "forward", "sdxl"), recordedSide(comfy, "compute", "worker"))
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
		took := median(times[i+1])
		r.figure(f.name+" ÷ ComfyUI's narrow forward", medianRatio(times[0], times[i+1]), target{f.limit, true},
			"%s and %s; %.1f µs for each of %d operations; the forecast assumes %.0f µs",
			seconds(took), seconds(median(times[0])), 1e6*took.Seconds()/float64(sdxl.Operations), sdxl.Operations, 1e6*f.forecast)
	}
	return nil
}

// recordedStepFigures compares a recorded step on one agent with ComfyUI's own, and with its forecast.
func recordedStepFigures(ctx context.Context, o *options, r *report, comfy *torch) (err error) {
	var medium recordedAnswer
	c, err := loadRecorded(ctx, o, comfy, "medium", &medium)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.Stop()) }()
	times, err := alternate(ctx, o.rounds, recordedSide(comfy, "step", "cluster"), recordedSide(comfy, "step", "local"))
	if err != nil {
		return err
	}
	if err := comfy.ask(map[string]any{"op": "compare"}, &medium); err != nil {
		return err
	}
	// ComfyUI runs with MKL's default mode, and the worker with its reproducible mode, which rounds differently.
	if limit := 1e-4; medium.Difference > limit {
		return fmt.Errorf("the outputs differ by %.3g, and the limit is %g", medium.Difference, limit)
	}
	step := median(times[0])
	r.figure("recorded step on one agent ÷ local ComfyUI", medianRatio(times[1], times[0]), target{1.1, true},
		"%s and %s; 4+8 blocks of FLUX.1, 1024 wide, 1280 tokens, f32, %d threads; outputs differ by %.2g",
		seconds(step), seconds(median(times[1])), o.threads, medium.Difference)
	r.figure("forecast error, recorded step", math.Abs(medium.Forecast/step.Seconds()-1), target{0.15, true},
		"forecast %.4g s, measured %s", medium.Forecast, seconds(step))
	return nil
}

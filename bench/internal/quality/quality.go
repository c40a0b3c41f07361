// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
)

// qualitySections returns the benchmarks of the methods that change the output. Some download
// published models.
func qualitySections() []section {
	return []section{
		{"demo-quality", "the coded state and the step-parallel sampler against cheaper methods, on the demo model", demoQualityFigures},
		{"published-transformers", "the coded state against quantised weights, on published transformers", publishedTransformerFigures},
		{"parallel-steps", "the step-parallel sampler on google/ddpm-cifar10-32; needs a ComfyUI checkout in COMFYUI_DIR", parallelStepsQuality},
	}
}

// runQualityScript runs a Python script, and decodes its standard output as one JSON value. The
// script's path starts at the root of the repository.
func runQualityScript(ctx context.Context, o *options, script string, into any, args ...string) error {
	if _, err := os.Stat(script); err != nil {
		return fmt.Errorf("%w; run this benchmark from the root of the repository", err)
	}
	cmd := pythonThreads(exec.CommandContext(ctx, o.python, append([]string{"-B", script}, args...)...), o.threads)
	cmd.Stderr = os.Stderr
	out, err := cmd.Output()
	if err != nil {
		return fmt.Errorf("%s failed: %w; it needs access to huggingface.co, and a -python with transformers, diffusers and Pillow", script, err)
	}
	if err := json.Unmarshal(out, into); err != nil {
		return fmt.Errorf("cannot parse the output of %s: %w", script, err)
	}
	return nil
}

// publishedTransformerFigures reports the relative error of the last hidden state of two image encoders.
// Unlike the demo model, they have massive activations.
func publishedTransformerFigures(ctx context.Context, o *options, r *report) error {
	images := []string{"demo/a.png", "demo/sheet.png", "comfyui/icon.png", "comfyui/example_workflows/distorch_demo.jpg"}
	if o.images != "" {
		if images, _ = filepath.Glob(o.images); len(images) == 0 { // A malformed pattern matches nothing.
			return fmt.Errorf("-images %s matches no file", o.images)
		}
	}
	var models []struct {
		Name     string          `json:"name"`
		Images   int             `json:"images"` // including rotated ones
		Peak     float64         `json:"peak"`   // the largest activation, divided by the median
		FP8      float64         `json:"fp8"`
		FourBits float64         `json:"four_bits"`
		Coded    map[int]float64 `json:"coded"` // by bits
	}
	if err := runQualityScript(ctx, o, "bench/python/published_transformers.py", &models, images...); err != nil {
		return err
	}
	const detail = "relative errors %.3f and %.3f"
	for _, m := range models {
		r.note("%s on %d images: the largest activation is %.0f times the median", m.Name, m.Images, m.Peak)
		r.figure(m.Name+": error of 4 bits ÷ fp8 weights", m.Coded[4]/m.FP8, target{1, true}, detail, m.Coded[4], m.FP8)
		r.figure(m.Name+": error of 3 bits ÷ 4-bit weights", m.Coded[3]/m.FourBits, target{0.6, true}, detail, m.Coded[3], m.FourBits)
		r.row(m.Name+": error of 2 bits ÷ 4-bit weights", fmt.Sprintf("%.3f", m.Coded[2]/m.FourBits), "", detail, m.Coded[2], m.FourBits)
	}
	return nil
}

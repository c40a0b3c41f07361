// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package quality measures the error of the methods that change the output. Some sections download published
// models.
//
// Only the command bench imports it.
package quality

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"

	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/pytorch"
)

// runQualityScript runs a Python script, and decodes its standard output as one JSON value. The
// script's path starts at the root of the repository.
func runQualityScript(ctx context.Context, o *harness.Options, script string, into any, args ...string) error {
	if _, err := os.Stat(script); err != nil {
		return fmt.Errorf("%w; run this benchmark from the root of the repository", err)
	}
	cmd := pytorch.WithThreads(exec.CommandContext(ctx, o.Python, append([]string{"-B", script}, args...)...), o.Threads)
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

// MeasureTransformers reports the relative error of the last hidden state of two image encoders.
// Unlike the demo model, they have massive activations.
func MeasureTransformers(ctx context.Context, o *harness.Options, r *harness.Report) error {
	images := []string{"demo/a.png", "demo/sheet.png", "comfyui/icon.png", "comfyui/example_workflows/distorch_demo.jpg"}
	if o.Images != "" {
		if images, _ = filepath.Glob(o.Images); len(images) == 0 { // A malformed pattern matches nothing.
			return fmt.Errorf("-images %s matches no file", o.Images)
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
		r.Note("%s on %d images: the largest activation is %.0f times the median", m.Name, m.Images, m.Peak)
		r.Ratio(m.Name+": error of 4 bits ÷ fp8 weights", m.Coded[4]/m.FP8, detail, m.Coded[4], m.FP8)
		r.Ratio(m.Name+": error of 3 bits ÷ 4-bit weights", m.Coded[3]/m.FourBits, detail, m.Coded[3], m.FourBits)
		r.Row(m.Name+": error of 2 bits ÷ 4-bit weights", fmt.Sprintf("%.3f", m.Coded[2]/m.FourBits), "", detail, m.Coded[2], m.FourBits)
	}
	return nil
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package quality

import (
	"context"
	"fmt"

	"github.com/distorch/distorch/bench/internal/harness"
)

// MeasureParallelSteps compares the node pack's step-parallel sampler with the methods that need
// only one GPU, on google/ddpm-cifar10-32 in a real ComfyUI.
func MeasureParallelSteps(ctx context.Context, o *harness.Options, r *harness.Report) error {
	var results []struct {
		Steps, Images int
		Methods       []struct {
			Name                 string
			Speedup, Mean, Worst float64
		}
	}
	if err := runQualityScript(ctx, o, "comfyui/tests/real/parallel_steps_quality.py", &results); err != nil {
		return err
	}
	for _, result := range results {
		means := map[string]float64{}
		for _, m := range result.Methods {
			means[m.Name] = m.Mean
			r.Row(fmt.Sprintf("%s, %d steps", m.Name, result.Steps), fmt.Sprintf("%.1f dB", m.Mean), "",
				"mean PSNR of %d images, the lowest %.1f dB; ideal speed-up %.2f", result.Images, m.Worst, m.Speedup)
		}
		r.Ratio(fmt.Sprintf("parallel steps minus fewer steps, %d steps", result.Steps), means["parallel steps"]-means["fewer steps"], "dB")
	}
	return nil
}

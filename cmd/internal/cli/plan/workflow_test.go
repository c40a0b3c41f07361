// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package plan_test

import (
	"testing"

	"github.com/distorch/distorch/placement/planner"
	"github.com/distorch/distorch/placement/planner/workflow"
)

func TestPlanForecastsAWholeImage(t *testing.T) {
	t.Parallel()
	for model, encoderNode := range map[string]string{"qwen-image-2.1": "bedroom", "z-image-turbo-fp8": "den"} {
		out := planOnTwoPCs("-o json --model " + model)
		r, err := planner.ParseReport([]byte(out.stdout))
		if err != nil || r.Verdict.Workflow == nil || r.Verdict.Workflow.ComfyUI == nil {
			t.Fatalf("%s: %v, %s%s", model, err, out.stdout, out.stderr)
		}
		w, swaps := r.Verdict.Workflow, encoderNode != "den"
		if got := w.DevicesOf(workflow.TextEncoder)[0].Node; got != encoderNode || w.LoadSeconds != 0 {
			t.Errorf("%s: the encoder is on %s, and loading takes %g s; want %s and 0 s", model, got, w.LoadSeconds, encoderNode)
		}
		if (w.Baseline.LoadSeconds > 0) != swaps || (w.ComfyUI.LoadSeconds > 0) != swaps {
			t.Errorf("%s: one GPU loads for %g s, and ComfyUI alone for %g s", model, w.Baseline.LoadSeconds, w.ComfyUI.LoadSeconds)
		}
		if w.StepsSeconds != r.Verdict.ImageSeconds || w.ImageSeconds <= w.StepsSeconds {
			t.Errorf("%s: an image takes %g s with steps of %g s, which take %g s in the verdict", model, w.ImageSeconds, w.StepsSeconds, r.Verdict.ImageSeconds)
		}
	}
}

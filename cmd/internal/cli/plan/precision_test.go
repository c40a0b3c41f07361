// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package plan_test

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/placement/report"
)

func planOnTwoPCs(flags string) result {
	return offline(strings.Fields("plan --cluster examples/clusters/home-two-pcs-1gbe.yaml --max-nodes 1 " + flags)...)
}

func TestClusterFileTakesEveryArithmetic(t *testing.T) {
	t.Parallel()
	for _, model := range []string{"z-image-turbo", "demo/demo.safetensors --workload 2048x2048"} {
		var last report.Report
		for i, flags := range []string{"--compute int8", "--precision exact", "--precision comfyui", "--precision fastest"} { // the slowest first
			r := planOnTwoPCs("-o json --stored int8 --model " + model + " " + flags)
			var plan report.Report
			if err := json.Unmarshal([]byte(r.stdout), &plan); err != nil || plan.ComfyUIAlone == nil {
				t.Fatalf("%s %s: %v, %s", model, flags, err, r.stderr)
			}
			if i > 0 && (plan.StepSeconds >= last.StepSeconds || plan.ComfyUIAlone.StepSeconds != last.ComfyUIAlone.StepSeconds) {
				t.Errorf("%s %s: %g s beside ComfyUI's %g s, after %g s beside %g s", model, flags,
					plan.StepSeconds, plan.ComfyUIAlone.StepSeconds, last.StepSeconds, last.ComfyUIAlone.StepSeconds)
			}
			last = plan
		}
	}
}

func TestPlanSaysWhenExactPrecisionIsSlow(t *testing.T) {
	t.Parallel()
	out := planOnTwoPCs("--model z-image-turbo --stored int8_convrot --precision exact").stdout
	if !strings.Contains(out, "Against ComfyUI alone on den") || !strings.Contains(out, "note: precision exact takes about") {
		t.Errorf("plan prints:\n%s", out)
	}
}

func TestPlanRefusesAKernelThatNoGPUHas(t *testing.T) {
	t.Parallel()
	if r := planOnTwoPCs("--model z-image-turbo --stored fp8 --kernels fp8=torch"); r.code != cmdutil.ExitInfeasible || !strings.Contains(r.stderr, "no rate for kernel fp8=torch") {
		t.Errorf("code %d: %s", r.code, r.stderr)
	}
}

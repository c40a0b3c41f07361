// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package evening

import (
	"fmt"
	"strings"

	"github.com/distorch/distorch/bench/internal/harness"
)

// routeReport reports the figures of one scene.
type routeReport struct {
	*harness.Report
	scene routeScene
	label string // begins the name of each row
}

// describe returns the work of the prompts, and the tab's route for the next one.
func (r routeResult) describe() string {
	return fmt.Sprintf("%s; ComfyUI's GPU time %.1f s, agents' %.1f + %.1f s%s",
		r.describeRoute(), r.localSeconds, r.agentSeconds[0], r.agentSeconds[1], describeTraces(r.traces))
}

func (r routeResult) describeRoute() string {
	parts := []string{fmt.Sprintf("route %s: %q", r.route.Route, r.route.Reason)}
	for _, t := range r.route.Times {
		source := "expected"
		if t.IsMeasured {
			source = "measured"
		}
		parts = append(parts, fmt.Sprintf("%s %.1f s (%s)", t.Label, t.Seconds, source))
	}
	return strings.Join(parts, "; ")
}

// reportGain reports the ratio of the medians.
func (r routeReport) reportGain(alone []float64, first, warm routeResult) {
	reference := harness.Median(alone)
	seconds := harness.Median(warm.seconds)
	r.Figure(r.label+": gain", reference/seconds, harness.Target{Want: r.scene.minGain},
		"alone %.2f s, distorch %.2f s; the first Run %.1f s, then %.2f s; ComfyUI's GPU time %.1f s, agents' %.1f + %.1f s",
		reference, seconds, first.seconds[0], warm.seconds, warm.localSeconds, warm.agentSeconds[0], warm.agentSeconds[1])
	r.Note("%s: %s", r.label, warm.describeRoute())
}

// reportCFGSplit reports the wait with ComfyUI's node MultiGPU CFG Split, and without the node pack.
func (r routeReport) reportCFGSplit(alone, split []float64) {
	reference, seconds := harness.Median(alone), harness.Median(split)
	r.Row(r.label+": wait with MultiGPU CFG Split ÷ without", fmt.Sprintf("%.3f", seconds/reference), "",
		"%.2f s and %.2f s, both without distorch", seconds, reference)
}

// reportRestart reports the steps of ComfyUI's GPU after a restart.
func (r routeReport) reportRestart(result routeResult) {
	r.Row(r.label+": local steps after a restart", fmt.Sprint(result.forwards), "",
		"the first Run took %.1f s; %s", result.seconds[0], result.describe())
}

// reportFirstRun reports a prompt that has saved its result. It returns an error if that prompt ran on ComfyUI's own
// model, because the scene has then tested nothing.
func (r routeReport) reportFirstRun(result routeResult) error {
	details := fmt.Sprintf("ComfyUI had %d loads, %d steps and %d out-of-memory errors; %s",
		result.loads, result.forwards, result.memoryErrors, result.describe())
	if result.forwards > 0 {
		return fmt.Errorf("the prompt must have no local step: %s", details)
	}
	if r.scene.forbidsLoading && (result.loads > 0 || min(result.agentSeconds[0], result.agentSeconds[1]) == 0) {
		return fmt.Errorf("the prompt must run on both PCs, without a local load: %s", details)
	}
	r.Row(r.label+": the first Run", fmt.Sprintf("%.1f s", result.seconds[0]), "", "%s", details)
	return nil
}

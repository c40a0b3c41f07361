// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package evening

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/distorch/distorch/bench/internal/harness"
)

// report reports the seconds of the three sides, both ratios, and the prompts of each GPU.
func (s dispatchScene) report(r *harness.Report, reference baselines, result queueResult) {
	reportRatio := func(name string, ratio, want float64, details string) {
		if want == 0 {
			r.Row(s.label()+name, fmt.Sprintf("%.3f", ratio), "", "%s", details)
		} else {
			r.Figure(s.label()+name, ratio, harness.Target{Want: want}, "%s", details)
		}
	}
	reportCount := func(name string, count, want int, details string) {
		target := ""
		if want > 0 {
			target = harness.Verdict(fmt.Sprint("≥ ", want), count >= want)
		}
		r.Row(s.label()+name, fmt.Sprint(count), target, "%s", details)
	}

	alone := float64(s.prompts) * reference.promptSeconds
	dispatcher := reference.dispatched.Seconds
	reportRatio(": gain", alone/result.Seconds(), s.minGain,
		fmt.Sprintf("alone %.1f s, dispatcher %.1f s, distorch %.1f s", alone, dispatcher, result.Seconds()))
	reportRatio(": speed ÷ the dispatcher's", dispatcher/result.Seconds(), s.minShare,
		fmt.Sprintf("the dispatcher gains %.3f, with %v prompts per GPU; other programs used %.2f and %.2f cores%s",
			alone/dispatcher, reference.dispatched.Prompts,
			reference.dispatched.otherCores, result.otherCores, describeTraces(result.traces)))

	served := 0
	var workers []string
	for _, name := range slices.Sorted(maps.Keys(result.served)) {
		served += result.served[name]
		workers = append(workers, fmt.Sprint(name, " ", result.served[name]))
	}
	if served < s.prompts {
		workers = slices.Insert(workers, 0, fmt.Sprint("ComfyUI ", s.prompts-served))
	}
	reportCount(": prompts served", served, s.minServed,
		fmt.Sprintf("GPU s: ComfyUI's models %.1f, agents %.1f", result.localSeconds, result.agentSeconds))
	wantedGPUs := 0
	if s.needsAllGPUs {
		wantedGPUs = len(s.listGPUs())
	}
	reportCount(": GPUs that work", len(workers), wantedGPUs, "prompts: "+strings.Join(workers, ", "))
}

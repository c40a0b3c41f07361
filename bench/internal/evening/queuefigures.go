// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package evening

import (
	"fmt"
	"maps"
	"math"
	"regexp"
	"slices"
	"strings"

	"github.com/distorch/distorch/bench/internal/harness"
)

// childLine matches the line of ComfyUI's log that has a child's RAM.
var childLine = regexp.MustCompile(`process \d+ is ready to sample.* with (.+?) of RAM`)

// report reports one queue: the seconds of the three sides, both ratios, and the prompts of each GPU.
func (s dispatchScene) report(r *harness.Report, reference baselines, result queueResult) {
	length := result.Succeeded
	label := fmt.Sprintf("%s, Run × %d", s.title, length)

	served := 0
	var workers []string
	for _, name := range slices.Sorted(maps.Keys(result.served)) {
		served += result.served[name]
		workers = append(workers, fmt.Sprint(name, " ", result.served[name]))
	}
	if served < length {
		workers = slices.Insert(workers, 0, fmt.Sprint("ComfyUI ", length-served))
	}
	prompts := "prompts: " + strings.Join(workers, ", ")
	alone := float64(length) * reference.promptSeconds
	dispatched := reference.dispatched.Dispatched[:length]
	dispatcher := dispatched.Seconds()
	r.Ratio(label+": gain", alone/result.Seconds(),
		"alone %.1f s, dispatcher %.1f s, distorch %.1f s; %s; agents' GPU time %.1f s",
		alone, dispatcher, result.Seconds(), prompts, result.agentSeconds)
	minShare := 0.0
	if length == s.prompts {
		minShare = s.minShare
	}
	r.Figure(label+": speed ÷ the dispatcher's", dispatcher/result.Seconds(), harness.Target{Want: minShare},
		"saving in %.2f s limits it to %.3f; the dispatcher's prompts: %v; "+
			"other programs used %.2f and %.2f cores%s",
		reference.savingSeconds, dispatcher/s.computeShortestSeconds(reference.aloneResult, length),
		dispatched.CountByServer(), reference.dispatched.otherCores, result.otherCores, describeTraces(result.traces))
}

// computeShortestSeconds returns a lower bound for a queue if ComfyUI does the saving in each prompt, and if
// jobs cost nothing but their GPU time.
func (s dispatchScene) computeShortestSeconds(alone aloneResult, length int) float64 {
	gpus := s.listGPUs()
	gpuSeconds := alone.promptSeconds - alone.savingSeconds
	var jobEnds []float64
	for _, gpu := range gpus[1:] {
		jobSeconds := gpuSeconds * float64(gpus[0].speedPercent()) / float64(gpu.speedPercent())
		for count := range length {
			jobEnds = append(jobEnds, float64(count+1)*jobSeconds)
		}
	}
	slices.Sort(jobEnds)
	shortest := math.Inf(1)
	for served := 1; served <= length; served++ {
		inComfyUI := float64(length-served)*gpuSeconds + float64(length)*alone.savingSeconds
		shortest = min(shortest, max(inComfyUI, jobEnds[served-1]+alone.savingSeconds))
	}
	return shortest
}

// reportChildren reports the RAM of the children that ComfyUI's log mentions.
func (s dispatchScene) reportChildren(r *harness.Report, log string) {
	var sizes []string
	for _, child := range childLine.FindAllStringSubmatch(log, -1) {
		sizes = append(sizes, child[1])
	}
	details := "ComfyUI's PC needs none."
	if len(sizes) > 0 {
		details = "RAM at their start: " + strings.Join(sizes, ", ")
	}
	r.Note("%s: %d children; %s", s.title, len(sizes), details)
}

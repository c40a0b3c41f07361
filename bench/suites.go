// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"fmt"
	"strings"

	"github.com/distorch/distorch/bench/internal/evening"
	"github.com/distorch/distorch/bench/internal/gpu"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/household"
	"github.com/distorch/distorch/bench/internal/peers"
	"github.com/distorch/distorch/bench/internal/quality"
	"github.com/distorch/distorch/bench/internal/recovery"
)

// suite has the sections that `bench NAME` runs, in their order.
type suite struct {
	name     string
	sections []harness.Section
}

// listSuites returns all benchmarks. The first suite has no name, and is the default.
func listSuites() []suite {
	return []suite{
		{"", []harness.Section{
			{Name: "blocks", Title: "FLUX.1 blocks against PyTorch", Run: peers.MeasureBlocks},
			{Name: "transport", Title: "the transport against raw TCP and Go's TLS", Run: peers.MeasureTransport},
			{Name: "failover", Title: "failover onto a full GPU, and the return to the former plan", Run: recovery.MeasureFailover},
		}},
		{"gpu", []harness.Section{{Name: "gpu", Title: "FLUX.1-dev's shapes on a GPU, resident, under a cap of 12 GB, and shared with itself", Run: gpu.Measure}}},
		{"household", []harness.Section{{Name: "household", Title: "one ComfyUI alone, with one agent and with two", Run: household.Measure}}},
		{"evening", evening.Sections()},
		{"start", []harness.Section{{Name: "start", Title: "three machines from nothing to a cluster, and back after a power cut", Run: recovery.MeasureStart}}},
		{"recovery", []harness.Section{
			{Name: "recovery", Title: "a step whose machine is lost, a FLUX of 1 GB on two of four", Run: recovery.MeasureLoss},
			{Name: "suspicion", Title: "nodes wrongly reported lost while every core is busy", Run: recovery.MeasureSuspicion},
			{Name: "moving", Title: "200 deployments of one lost machine", Run: recovery.MeasureMoving},
			{Name: "watching", Title: "a coordinator of 64 idle agents and 20 deployments", Run: recovery.MeasureWatching},
		}},
		{"quality", []harness.Section{
			{Name: "demo-quality", Title: "the coded state and the step-parallel sampler against cheaper methods, on the demo model", Run: quality.MeasureDemo},
			{Name: "published-transformers", Title: "the coded state against quantised weights, on published transformers", Run: quality.MeasureTransformers},
			{Name: "parallel-steps", Title: "the step-parallel sampler on google/ddpm-cifar10-32; needs a ComfyUI checkout in COMFYUI_DIR", Run: quality.MeasureParallelSteps},
		}},
	}
}

// command returns the command that runs one section. It also identifies the section's recorded figures.
func (s suite) command(section string) string {
	if len(s.sections) == 1 {
		return "go run ./bench " + s.name
	}
	return fmt.Sprintf("make %s BENCHFLAGS='-only ^%s$'", strings.TrimSuffix("bench-"+s.name, "-"), section)
}

func (s suite) joinSectionNames() string {
	var names []string
	for _, section := range s.sections {
		names = append(names, section.Name)
	}
	return strings.Join(names, ", ")
}

func joinSuiteNames(suites []suite) string {
	var names []string
	for _, s := range suites {
		names = append(names, s.name)
	}
	last := len(names) - 1
	return strings.Join(names[:last], ", ") + " and " + names[last]
}

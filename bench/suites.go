// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"fmt"
	"strings"

	"github.com/distorch/distorch/bench/internal/dashboard"
	"github.com/distorch/distorch/bench/internal/evening"
	"github.com/distorch/distorch/bench/internal/farm"
	"github.com/distorch/distorch/bench/internal/gpu"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/household"
	"github.com/distorch/distorch/bench/internal/kernels"
	"github.com/distorch/distorch/bench/internal/memory"
	"github.com/distorch/distorch/bench/internal/modelfiles"
	"github.com/distorch/distorch/bench/internal/network"
	"github.com/distorch/distorch/bench/internal/parallel"
	"github.com/distorch/distorch/bench/internal/planning"
	"github.com/distorch/distorch/bench/internal/quality"
	"github.com/distorch/distorch/bench/internal/recorded"
	"github.com/distorch/distorch/bench/internal/recovery"
	"github.com/distorch/distorch/bench/internal/serving"
	"github.com/distorch/distorch/bench/internal/stream"
	"github.com/distorch/distorch/bench/internal/workflow"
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
			{Name: "blocks", Title: "FLUX.1 blocks against PyTorch", Run: kernels.MeasureBlocks},
			{Name: "families", Title: "a block of each family at its published width against PyTorch", Run: kernels.MeasureFamilies},
			{Name: "quantised", Title: "a block whose int8 ConvRot codes lie in RAM against one in Q8_0", Run: kernels.MeasureQuantised},
			{Name: "isa", Title: "instruction sets against their peaks", Run: kernels.MeasureISAs},
			{Name: "int8", Title: "blocks of int8 codes, multiplied as integers, against bf16", Run: kernels.MeasureInt8},
			{Name: "files", Title: "reading a checkpoint", Run: modelfiles.MeasureReading},
			{Name: "content", Title: "reading a checkpoint whole and hashing it", Run: modelfiles.MeasureHashing},
			{Name: "folders", Title: "looking again through a folder of models", Run: modelfiles.MeasureRescan},
			{Name: "many-loras", Title: "the first forward of a node with 3,000 LoRA files against a node with one", Run: modelfiles.MeasureManyLoRAs},
			{Name: "collection", Title: "the CPU time of a node with 100,000 LoRA files against nodes with fewer", Run: modelfiles.MeasureCollection},
			{Name: "torch", Title: "the torch engine against eager PyTorch on the CPU", Run: gpu.MeasureTorch},
			{Name: "keep", Title: "a step with what is kept over the steps, and without", Run: memory.MeasureStepCache},
			{Name: "offload", Title: "blocks that stream against computing and copying alone", Run: memory.MeasureOffload},
			{Name: "switching", Title: "switching back to a model that was evicted to RAM", Run: memory.MeasureSwitching},
			{Name: "workflow", Title: "a weak GPU for the text encoder, against swapping on the fast GPU alone", Run: workflow.Measure},
			{Name: "stages", Title: "three stages against one in one process", Run: parallel.MeasureStages},
			{Name: "tokens", Title: "two members that share a stage's tokens against one", Run: parallel.MeasureSequence},
			{Name: "tensor", Title: "two ranks that share a stage's weights against one", Run: parallel.MeasureTensor},
			{Name: "links", Title: "two agents that share tokens over slow links, and on unlike cores", Run: parallel.MeasureLinks},
			{Name: "agents", Title: "three agents against one, forecasts against measurements", Run: serving.MeasureAgents},
			{Name: "endpoint", Title: "the HTTPS endpoint: overhead, both branches of CFG, load", Run: serving.MeasureEndpoint},
			{Name: "household-step", Title: "the fixed cost of a step, with one member and with two", Run: serving.MeasureFixedCost},
			{Name: "spans", Title: "what spans and an open page add to a step of 50 ms", Run: serving.MeasureSpans, UsesBaseline: true},
			{Name: "pipelines", Title: "both forwards of a step with guidance on an agent each", Run: serving.MeasurePipelines},
			{Name: "failover", Title: "failover onto a full GPU, and the return to the former plan", Run: recovery.MeasureFailover},
			{Name: "transport", Title: "what carries bytes between nodes, beside raw TCP", Run: network.MeasureTransport},
			{Name: "donor", Title: "a step whose blocks come out of another node's RAM", Run: network.MeasureDonor},
			{Name: "copy", Title: "copying a model to a node that has no file of it, over 1 Gbit/s", Run: network.MeasureCopy},
			{Name: "compress", Title: "blocks in another node's RAM over slow links, compressed and as they are", Run: network.MeasureCompression},
			{Name: "placement", Title: "search times and certificates on drawn clusters", Run: planning.MeasureSearch},
			{Name: "video-size", Title: "the largest video that the planner fits on several GPUs, against one", Run: planning.MeasureVideoSize},
			{Name: "comfy", Title: "ComfyUI's API over scripted workers: loss, and overlap on a queue of 4", Run: farm.MeasureAPI},
			{Name: "farm", Title: "the prompt scheduler against the idle-longest rule, simulated", Run: farm.MeasureScheduler},
			{Name: "farm-replay", Title: "one simulated case through a coordinator with scripted workers", Run: farm.MeasureReplay},
			{Name: "queue", Title: "the durable queue: submissions, restarts, and 100,000 prompts against 10,000", Run: farm.MeasureQueue},
			{Name: "placement-rivals", Title: "other programs' rules against distorch's plan", Run: planning.MeasureBaselines},
		}},
		{"real", []harness.Section{{Name: "real", Title: "a checkpoint of FLUX.1-dev's size on three agents of 6 GB", Run: serving.MeasureReal}}},
		{"gpu", []harness.Section{{Name: "gpu", Title: "FLUX.1-dev's shapes on a GPU, resident, under a cap of 12 GB, and shared with itself", Run: gpu.Measure}}},
		{"recorded", []harness.Section{{Name: "recorded", Title: "recorded models against a local ComfyUI", Run: recorded.Measure}}},
		{"household", []harness.Section{{Name: "household", Title: "one ComfyUI alone, with one agent and with two", Run: household.Measure}}},
		{"evening", evening.Sections()},
		{"stream", []harness.Section{{Name: "stream", Title: "streams of a causal WAN on two agents over 1 Gbit/s", Run: stream.Measure}}},
		{"start", []harness.Section{{Name: "start", Title: "three machines from nothing to a cluster, and back after a power cut", Run: recovery.MeasureStart}}},
		{"page", []harness.Section{
			{Name: "dashboard", Title: "the dashboard in Chromium, with 64 machines", Run: dashboard.Measure},
			{Name: "guide", Title: "the hardware guide's WebAssembly module", Run: dashboard.MeasureGuide},
		}},
		{"recovery", []harness.Section{
			{Name: "recovery", Title: "a step whose machine is lost, a FLUX of 1 GB on two of four", Run: recovery.MeasureLoss},
			{Name: "suspicion", Title: "nodes wrongly reported lost while every core is busy", Run: recovery.MeasureSuspicion},
			{Name: "moving", Title: "200 deployments of one lost machine", Run: recovery.MeasureMoving},
			{Name: "watching", Title: "a coordinator of 64 idle agents and 20 deployments", Run: recovery.MeasureWatching},
		}},
		{"storage", []harness.Section{
			{Name: "inputs", Title: "transfers of shared inputs to two workers", Run: farm.MeasureInputs},
			{Name: "large-result", Title: "the coordinator's memory while a result of 2 GB passes", Run: farm.MeasureLargeResult},
			{Name: "bucket", Title: "a restart with 100,000 results in an S3 server against 10,000", Run: farm.MeasureBucket},
			{Name: "queue-baseline", Title: "the queue against that of an earlier release", Run: farm.MeasureBaseline, UsesBaseline: true},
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

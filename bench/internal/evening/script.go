// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package evening

import (
	"slices"
	"time"

	"github.com/distorch/distorch/bench/internal/comfyui"
	"github.com/distorch/distorch/bench/internal/household"
)

const (
	// thinkTime is the time from a result to the next Run. It is the lower quartile in the public trace GenTD26.
	thinkTime = 20 * time.Second
	breakTime = 15 * time.Minute
	// cancelDelay is the time from Run to Cancel. The fastest GPU needs twice as long for the prompt.
	cancelDelay = 1500 * time.Millisecond
)

// scriptStep is one press of Run, with the user's actions before it. An edit lasts for the later steps.
type scriptStep struct {
	title  string
	images int // the length of the queue; 0 is one

	changesText, addsLoRA, changesSize, changesCheckpoint bool

	cancelsFirst bool // The user runs the unedited workflow and cancels it.
	upscales     bool // It repeats the first image of the previous step, and upscales it.
	followsBreak bool

	scrollsFirst bool   // The user steps through the names of scrolledCheckpoints, and presses Run at once.
	guidance     string // see templateEdits; only this step has that node
}

// mixedScript returns an evening with SDXL that alternates between single images and queues.
func mixedScript() []scriptStep {
	return []scriptStep{
		{title: "first image"},
		{title: "second text", changesText: true},
		{title: "4 seeds", images: 4},
		{title: "third text", changesText: true},
		{title: "add a LoRA", addsLoRA: true},
		{title: "cancel, new size", cancelsFirst: true, changesSize: true, changesText: true},
		{title: "2 seeds", images: 2},
		{title: "upscale the first", upscales: true},
		{title: "other checkpoint", changesCheckpoint: true},
		{title: "fifth text", changesText: true},
		{title: "break, sixth text", followsBreak: true, changesText: true},
	}
}

// awkwardScript returns Runs whose steps are hard to share, or whose model is hard to load early.
func awkwardScript() []scriptStep {
	return []scriptStep{
		{title: "first, with PAG", guidance: "PerturbedAttentionGuidance"},
		{title: "cfg 1 from halfway", guidance: "CFGOverride"},
		{title: "EasyCache", guidance: "EasyCache"},
		{title: "cancel, new text", cancelsFirst: true, changesText: true},
		{title: "forty checkpoints", scrollsFirst: true, changesCheckpoint: true},
		{title: "third text", changesText: true},
	}
}

// scriptPrompt is one prompt of SDXL's template.
type scriptPrompt struct {
	templateEdits
	checkpoint int
}

// scriptWorkload has the files of all scripts.
var scriptWorkload = workload{model: "sdxl", variants: 2}

func (p scriptPrompt) build() comfyui.Graph {
	return newTemplate(household.PromptWriter{}, scriptWorkload.findModel(p.checkpoint), p.templateEdits).Graph
}

func buildGraphs(prompts []scriptPrompt) (graphs []comfyui.Graph) {
	for _, prompt := range prompts {
		graphs = append(graphs, prompt.build())
	}
	return graphs
}

// scriptRun is a step with its prompts.
type scriptRun struct {
	scriptStep
	prompts   []scriptPrompt
	cancelled scriptPrompt  // only with cancelsFirst
	pause     time.Duration // from the previous result to this step's first press of Run
}

// expandScript returns the prompts of each step. Each has a new seed, unless it is upscaled.
func expandScript(steps []scriptStep) (runs []scriptRun) {
	open := scriptPrompt{templateEdits: templateEdits{text: firstText, hasNoLoRA: true}}
	takeSeed := func() scriptPrompt {
		open.seed++
		return open
	}
	for i, step := range steps {
		run := scriptRun{scriptStep: step, pause: thinkTime}
		if step.followsBreak {
			run.pause = breakTime
		}
		open.guidance = step.guidance
		if step.cancelsFirst {
			run.cancelled = takeSeed()
		}
		if step.changesText {
			open.text++
		}
		if step.addsLoRA {
			open.hasNoLoRA, open.strength = false, 0.8
		}
		if step.changesSize {
			open.isPortrait = !open.isPortrait
		}
		if step.changesCheckpoint {
			open.checkpoint++
		}
		if step.upscales {
			picked := runs[i-1].prompts[0]
			picked.isUpscaled = true
			run.prompts = append(run.prompts, picked)
		}
		for len(run.prompts) < max(step.images, 1) {
			run.prompts = append(run.prompts, takeSeed())
		}
		runs = append(runs, run)
	}
	return runs
}

// listTracingPrompts returns prompts of one step that make each model call of the runs, with both rows of guidance and
// with one. A GPU that shares a step computes one row.
func listTracingPrompts(runs []scriptRun) (prompts []scriptPrompt) {
	for _, run := range runs {
		edits := run.prompts[0].templateEdits
		for _, cfg := range []float64{0, 1} {
			prompt := scriptPrompt{templateEdits: templateEdits{
				text: firstText, steps: 1, cfg: cfg, hasNoLoRA: true, isPortrait: edits.isPortrait, isUpscaled: edits.isUpscaled,
			}}
			if !slices.Contains(prompts, prompt) {
				prompts = append(prompts, prompt)
			}
		}
	}
	return prompts
}

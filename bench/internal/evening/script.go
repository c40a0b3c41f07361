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
	// cancelDelay is the time from Run to Cancel. The fastest GPU needs twice as long for the prompt.
	cancelDelay = 1500 * time.Millisecond
	// smallSteps replaces the steps of each model with -small.
	smallSteps = 4
	sdxlName   = "sdxl"
)

// scriptStep is one press of Run, with the user's actions before it. An edit lasts for the later steps with its model.
type scriptStep struct {
	title  string
	model  string        // one of listScriptModels
	images int           // the length of the queue
	pause  time.Duration // from the previous result to this step's first press of Run

	changesText, addsLoRA, removesLoRA, changesSize, changesCheckpoint bool
	added                                                              packNodes

	cancelsFirst bool // The user runs the unedited workflow and cancels it.
	upscales     bool // It repeats the first image of the previous step, and upscales it.

	scrollsFirst bool   // The user steps through the names of scrolledCheckpoints, and presses Run at once.
	guidance     string // see templateEdits; only this step has that node
}

func listScriptModels() []string {
	return []string{sdxlName, "z-image", "klein", "klein-gguf", "distilled-wan"}
}

// scriptPrompt is one prompt of a model's template.
type scriptPrompt struct {
	templateEdits
	model      string
	checkpoint int // It selects among several files with that model's architecture.
}

func (p scriptPrompt) findModel() eveningModel {
	return workload{model: p.model, variants: p.checkpoint + 1}.findModel(p.checkpoint)
}

func (p scriptPrompt) build() comfyui.Graph {
	return newTemplate(household.PromptWriter{}, p.findModel(), p.templateEdits).Graph
}

func (p scriptPrompt) needsPacks() bool {
	return p.packNodes != packNodes{} || p.findModel().diffusion[0].isGGUF()
}

// listPromptFiles returns the model files of some prompts, without duplicates.
func listPromptFiles(prompts []scriptPrompt) (files []modelFile) {
	for _, prompt := range prompts {
		files = append(files, prompt.findModel().files()...)
		if prompt.hasIPAdapter {
			files = append(files, ipAdapterFile, clipVisionFile)
		}
	}
	slices.Sort(files)
	return slices.Compact(files)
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
	cancelled scriptPrompt // only with cancelsFirst
}

func listPrompts(runs []scriptRun) (prompts []scriptPrompt) {
	for _, run := range runs {
		if run.cancelsFirst {
			prompts = append(prompts, run.cancelled)
		}
		prompts = append(prompts, run.prompts...)
	}
	return prompts
}

// expandScript returns the prompts of each step. Each has a new seed, unless it is upscaled. With 0 samplingSteps, each
// model has the steps of its template.
func expandScript(steps []scriptStep, samplingSteps int) (runs []scriptRun) {
	workflows := map[string]scriptPrompt{} // by model
	seed := 0
	for i, step := range steps {
		open, isOpen := workflows[step.model]
		if !isOpen {
			open = scriptPrompt{model: step.model, templateEdits: templateEdits{text: firstText, hasNoLoRA: true, steps: samplingSteps}}
		}
		takeSeed := func() scriptPrompt {
			seed++
			open.seed = seed
			return open
		}
		run := scriptRun{scriptStep: step}
		open.guidance = step.guidance
		if step.cancelsFirst {
			run.cancelled = takeSeed()
		}
		open = step.edit(open)
		if step.upscales {
			picked := runs[i-1].prompts[0]
			picked.isUpscaled = true
			run.prompts = append(run.prompts, picked)
		}
		for len(run.prompts) < step.images {
			run.prompts = append(run.prompts, takeSeed())
		}
		workflows[step.model] = open
		runs = append(runs, run)
	}
	return runs
}

// edit returns a workflow after the step's edits.
func (s scriptStep) edit(open scriptPrompt) scriptPrompt {
	open.packNodes = open.join(s.added)
	if s.changesText {
		open.text++
	}
	if s.addsLoRA {
		open.hasNoLoRA, open.strength = false, 0.8
	}
	if s.removesLoRA {
		open.hasNoLoRA, open.hasPowerLoRA = true, false
	}
	if s.changesSize {
		open.isPortrait = !open.isPortrait
	}
	if s.changesCheckpoint {
		open.checkpoint++
	}
	return open
}

// listTracingPrompts returns prompts of one step that make each model call of the runs. SDXL is traced with both rows
// of guidance and with one, because a GPU that shares a step computes one row. IPAdapter's prompts come last, because
// its file lacks the weights that a trace of the UNet would need.
func listTracingPrompts(runs []scriptRun) []scriptPrompt {
	var plain, adapted []scriptPrompt
	for _, played := range listPrompts(runs) {
		prompt := scriptPrompt{model: played.model, templateEdits: templateEdits{
			text: firstText, steps: 1, hasNoLoRA: true, isPortrait: played.isPortrait, isUpscaled: played.isUpscaled,
			packNodes: packNodes{hasDetailer: played.hasDetailer},
		}}
		if !slices.Contains(plain, prompt) {
			plain = append(plain, prompt)
			if oneRow := prompt; prompt.model == sdxlName {
				oneRow.cfg = 1
				plain = append(plain, oneRow)
			}
		}
		if played.hasIPAdapter && len(adapted) == 0 {
			prompt.packNodes, prompt.hasNoLoRA, prompt.strength = played.packNodes, played.hasNoLoRA, played.strength
			adapted = append(adapted, prompt)
		}
	}
	return append(plain, adapted...)
}

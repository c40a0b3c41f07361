// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package evening

import (
	"fmt"
	"slices"

	"github.com/distorch/distorch/bench/internal/comfyui"
	"github.com/distorch/distorch/bench/internal/household"
)

// dispatchScene is a queue that runs in ComfyUI alone, behind a dispatcher with one ComfyUI per GPU, and with distorch.
type dispatchScene struct {
	name, title string
	pcs         []simulatedPC // ComfyUI has the first GPU of the first PC.
	workload    workload
	prompts     int // If they are more than queueLength, a queue of that length runs first.

	// These are the targets. A zero value is none.
	minShare float64 // distorch's speed ÷ the dispatcher's, in the longer queue; 0 is no target
}

// dispatchScenes returns the table of scenes. Each has 32 prompts, or as many as let it end within
// about ten minutes, including its set-up.
func dispatchScenes() []dispatchScene {
	onePC := []simulatedPC{{rtx3060, rtx3060}}
	twoPCs := []simulatedPC{{rtx3060}, {rtx3060}}
	klein := workload{model: "klein"}
	sdxl := workload{model: "sdxl"}
	plainSDXL := workload{model: "sdxl", isPlainUNet: true}
	ltx := workload{model: "ltx-2"}
	return []dispatchScene{
		{name: "klein", title: "klein, two PCs", pcs: twoPCs, workload: klein, prompts: 32, minShare: 0.95},
		{
			name: "one-pc", title: "klein, two equal GPUs in one PC",
			pcs: onePC, workload: klein, prompts: 32, minShare: 0.95,
		},
		{
			name: "unequal-first-pc", title: "klein, an RTX 3090 and a 3060 in ComfyUI's PC",
			pcs: []simulatedPC{{rtx3090, rtx3060}}, workload: klein, prompts: 8,
		},
		{
			name: "unequal-second-pc", title: "klein, an RTX 3090 and a 3060 in the second PC",
			pcs: []simulatedPC{{rtx3060}, {rtx3090, rtx3060}}, workload: klein, prompts: 8,
		},
		{
			name: "six-models", title: "six klein models, two PCs",
			pcs: twoPCs, workload: workload{model: "klein", variants: 7}, prompts: 6,
		},
		{name: "sdxl", title: "SDXL with a LoRA, two PCs", pcs: twoPCs, workload: sdxl, prompts: 16},
		{
			name: "one-pc-sdxl", title: "SDXL with a LoRA, two equal GPUs in one PC",
			pcs: onePC, workload: sdxl, prompts: 16,
		},
		{
			name: "lora-sweep", title: "SDXL with a new LoRA strength each, two PCs",
			pcs: twoPCs, workload: workload{model: "sdxl", hasNewStrengths: true}, prompts: 8,
		},
		{
			name: "one-pc-lora-sweep", title: "SDXL with a new LoRA strength each, two equal GPUs in one PC",
			pcs: onePC, workload: workload{model: "sdxl", hasNewStrengths: true}, prompts: 4, minShare: 1 / 1.05,
		},
		{
			name: "two-checkpoints", title: "two alternating SDXL checkpoints, two PCs",
			pcs: twoPCs, workload: workload{model: "sdxl", isPlainUNet: true, variants: 2}, prompts: 16,
		},
		{
			name: "four-pcs", title: "SDXL, four PCs",
			pcs: slices.Concat(twoPCs, twoPCs), workload: plainSDXL, prompts: 32,
		},
		{
			name: "fast-gpus", title: "SDXL, two PCs with an RTX 4090",
			pcs: []simulatedPC{{rtx4090}, {rtx4090}}, workload: plainSDXL, prompts: 32,
		},
		{
			name: "z-image", title: "Z-Image-Turbo, an RTX 3090 and a 3060 in one PC",
			pcs: []simulatedPC{{rtx3090, rtx3060}}, workload: workload{model: "z-image"}, prompts: 16,
		},
		{name: "ltx-2", title: "LTX-2 with 12 blocks, two PCs", pcs: twoPCs, workload: ltx, prompts: 16, minShare: 0.95},
		{
			name: "one-pc-ltx-2", title: "LTX-2 with 12 blocks, two equal GPUs in one PC",
			pcs: onePC, workload: ltx, prompts: 16,
		},
	}
}

// listLengths returns the number of prompts in each queue that distorch runs.
func (s dispatchScene) listLengths() []int {
	return slices.Compact([]int{min(queueLength, s.prompts), s.prompts})
}

// listGPUs returns the GPUs of all PCs. The first one is ComfyUI's.
func (s dispatchScene) listGPUs() []simulatedGPU { return slices.Concat(s.pcs...) }

// workload is a sequence of prompts with equal texts and new seeds. Prompt 0 is the warm-up.
type workload struct {
	model           string // the name of an eveningModel
	variants        int    // the number of diffusion models through which the prompts cycle; 0 is one
	hasNewStrengths bool   // of SDXL's LoRA
	isPlainUNet     bool   // SDXL's LoRA changes only the text encoders
	hasNoPatch      bool   // SDXL has no FreeU
	splitsGuidance  bool   // SDXL has ComfyUI's node MultiGPU CFG Split

	pixels, steps, batch int // 0 keeps the template's value
}

// findModel returns the model of prompt i.
func (w workload) findModel(i int) eveningModel {
	models := append(eveningModels(), ltxModel(), distilledWANModel(), kleinGGUFModel())
	model := models[slices.IndexFunc(models, func(m eveningModel) bool { return m.name == w.model })]
	if variant := i % max(w.variants, 1); variant > 0 {
		model.diffusion[0] += modelFile(fmt.Sprint("-variant", variant))
	}
	return model
}

// listFiles returns the model files of all prompts.
func (w workload) listFiles() []modelFile {
	var files []modelFile
	for i := range max(w.variants, 1) {
		files = append(files, w.findModel(i).files()...)
	}
	slices.Sort(files)
	return slices.Compact(files)
}

// buildPrompt returns prompt i.
func (w workload) buildPrompt(i int) comfyui.Graph {
	edits := templateEdits{
		seed: i, text: firstText, isPatched: !w.hasNoPatch, isPlainUNet: w.isPlainUNet, splitsGuidance: w.splitsGuidance,
		pixels: w.pixels, steps: w.steps, batch: w.batch,
	}
	if w.hasNewStrengths {
		edits.strength = 0.2 + float64(i)/10
	}
	return newTemplate(household.PromptWriter{}, w.findModel(i), edits).Graph
}

// buildQueue returns count prompts, beginning with prompt first.
func (w workload) buildQueue(first, count int) (prompts []comfyui.Graph) {
	for i := first; i < first+count; i++ {
		prompts = append(prompts, w.buildPrompt(i))
	}
	return prompts
}

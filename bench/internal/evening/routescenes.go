// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package evening

import "slices"

// routeHousehold is a new setup whose user runs single prompts of unchanged workflows. All its PCs have ComfyUI.
type routeHousehold struct {
	name, title string
	pcs         []simulatedPC // ComfyUI has the first GPU of the first PC.
	memory      [maxPCs]scaledMemory
	choice      string // in the menu of routes; "" keeps Automatic
	scenes      []routeScene
}

// routeScene is one workflow. A scene without timed prompts has one prompt, which must run although ComfyUI alone cannot.
type routeScene struct {
	name, title string // -parts selects by the name
	workload    workload
	prompts     int     // that are timed, after the first one
	minGain     float64 // the target for distorch's speed ÷ that of ComfyUI alone; 0 is none

	hasCFGSplit    bool // ComfyUI's node MultiGPU CFG Split is a further baseline.
	restarts       bool // After a restart, ComfyUI's GPU must compute no step.
	isRemote       bool // Only the second PC has the diffusion model's file.
	forbidsLoading bool // ComfyUI must not load a model, and both PCs must compute.
}

// routeHouseholds returns the table of households. Each takes two to three minutes, including its set-up.
func routeHouseholds() []routeHousehold {
	twoPCs := []simulatedPC{{rtx3060}, {rtx3060}}
	sdxl := workload{model: "sdxl", isPlainUNet: true, hasNoPatch: true}
	batch := workload{model: "klein", batch: 4, pixels: 768}
	zImage := workload{model: "z-image", pixels: 512}
	wan := workload{model: "distilled-wan"}
	small := scaledMemory{gpuMiB: 6 << 10, ram: 5e9}
	guidance := routeScene{name: "guidance", title: "SDXL with guidance", workload: sdxl, prompts: 3, minGain: 1.7}
	ofFour := routeScene{name: "batch", title: "a batch of four with klein", workload: batch, prompts: 3}
	besideCFGSplit := guidance
	besideCFGSplit.hasCFGSplit = true
	return []routeHousehold{{
		name: "laptop", title: "a laptop's RTX 4060 with an RTX 4090", pcs: []simulatedPC{{rtx4060Laptop}, {rtx4090}},
		scenes: []routeScene{{name: "sdxl", title: "SDXL", workload: sdxl, prompts: 3, minGain: 5, restarts: true}},
	}, {
		name: "two-pcs", title: "two equal PCs", pcs: twoPCs,
		scenes: []routeScene{guidance, ofFour},
	}, {
		name: "two-gpus", title: "two equal GPUs in one PC", pcs: []simulatedPC{{rtx3060, rtx3060}},
		scenes: []routeScene{besideCFGSplit, ofFour},
	}, {
		name: "unequal", title: "an RTX 3090 and a 3060 in one PC, All together",
		pcs: []simulatedPC{{rtx3090, rtx3060}}, choice: "together",
		scenes: []routeScene{{name: "video", title: "a video at cfg 1", workload: wan, prompts: 3, minGain: 1.2}},
	}, {
		name: "slow-pc", title: "an RTX 4090 with a 3060 in another PC", pcs: []simulatedPC{{rtx4090}, {rtx3060}},
		scenes: []routeScene{{name: "sdxl", title: "SDXL", workload: sdxl, prompts: 7, minGain: 0.99}},
	}, {
		name: "small-gpu", title: "a GPU of 1 GiB with an RTX 3060 in another PC",
		pcs: twoPCs, memory: [maxPCs]scaledMemory{{gpuMiB: 1 << 10}},
		scenes: []routeScene{
			{name: "memory", title: "it fits only the other GPU", workload: workload{model: "klein", pixels: 1600, steps: 2}},
			{
				name: "file", title: "only the other PC has the file",
				workload: workload{model: "klein", variants: 2, pixels: 512}, isRemote: true,
			},
		},
	}, {
		name: "small-pcs", title: "two PCs with a GPU of 6 GiB and 5 GB of RAM",
		pcs: twoPCs, memory: [maxPCs]scaledMemory{small, small},
		scenes: []routeScene{
			{name: "memory", title: "it fits only both PCs", workload: zImage, forbidsLoading: true},
		},
	}}
}

// firstPrompt is the number of each scene's first prompt. A workload with two variants then begins with the second.
const firstPrompt = 1

// listFiles returns the model files that all PCs have, and those that ComfyUI's PC lacks.
func (setup routeHousehold) listFiles() (common, remote []modelFile) {
	for _, s := range setup.scenes {
		common = append(common, s.workload.listFiles()...)
		if s.isRemote {
			remote = append(remote, s.workload.findModel(firstPrompt).diffusion...)
		}
	}
	slices.Sort(common)
	return slices.DeleteFunc(slices.Compact(common), func(f modelFile) bool { return slices.Contains(remote, f) }), remote
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package evening

import (
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/model/tensor"
)

const (
	largeRAM = 64 << 30
	// These are the usable MB/s of a slot.
	pcie4x8 = 13_000
	pcie3x4 = 3_200
	// noLoss marks a prompt without a target of its own. The worst case in figures.toml covers all prompts.
	noLoss = 0
)

// singleHousehold is one PC whose user runs one prompt at a time from unchanged templates, each with a new text.
type singleHousehold struct {
	name, title   string
	gpus          simulatedPC // ComfyUI has the first one.
	ram           tensor.Bytes
	hasSlowSlot   bool    // for the last GPU
	kernelSpeedup float64 // of the diffusion models. 0 is none.
	scenes        []singleScene
}

// singleScene is a sequence of prompts with one model. Before the first one, no file of that model is in RAM.
type singleScene struct {
	model eveningModel // -parts selects by its name
	// minGains has the target of each prompt, or noLoss. The last prompt is the warm one.
	minGains []float64
}

// singleHouseholds returns the table of households.
func singleHouseholds() []singleHousehold {
	klein := workload{model: "klein"}.findModel(0)
	zImage := workload{model: "z-image"}.findModel(0)
	wan := workload{model: "wan"}.findModel(0)
	wan.title, wan.pixels, wan.height, wan.frames = "WAN 2.2", 832, 480, 81
	sdxl := workload{model: "sdxl"}.findModel(0)
	sdxl.title, sdxl.loras = "SDXL with guidance", nil
	ltx := wholeLTXModel()
	ltx.name, ltx.title, ltx.pixels, ltx.height, ltx.frames = "ltx-2", "LTX-2", 1280, 704, 121
	two3060, two3090 := simulatedPC{rtx3060, rtx3060}, simulatedPC{rtx3090, rtx3090}
	scene := func(m eveningModel, minGains ...float64) singleScene { return singleScene{m, minGains} }
	return []singleHousehold{{
		name: "3060", title: "two RTX 3060", gpus: two3060, ram: largeRAM,
		scenes: []singleScene{scene(zImage, noLoss, noLoss, 1.7), scene(klein, noLoss, noLoss, 1.45), scene(sdxl, noLoss, noLoss, 1.87)},
	}, {
		name: "3090", title: "two RTX 3090", gpus: two3090, ram: largeRAM,
		scenes: []singleScene{scene(wan, 1.6, 1.6, 1.75), scene(zImage, noLoss, noLoss, 1.4), scene(ltx, noLoss, 1.4)},
	}, {
		name: "32-gb", title: "two RTX 3090 with 32 GB of RAM", gpus: two3090, ram: householdRAM,
		scenes: []singleScene{scene(wan, noLoss, noLoss, 1.5)},
	}, {
		name: "slow-slot", title: "two RTX 3090, one in a PCIe 3.0 x4 slot", gpus: two3090, ram: largeRAM, hasSlowSlot: true,
		scenes: []singleScene{scene(zImage, noLoss, noLoss, noLoss)},
	}, {
		name: "fast-kernels", title: "two RTX 3090 with kernels 2.5 times as fast", gpus: two3090, ram: largeRAM, kernelSpeedup: 2.5,
		scenes: []singleScene{scene(zImage, noLoss, noLoss, noLoss)},
	}, {
		name: "unequal", title: "an RTX 3090 and a 3060", gpus: simulatedPC{rtx3090, rtx3060}, ram: largeRAM,
		scenes: []singleScene{scene(wan, noLoss, 1.25)},
	}, {
		name: "four", title: "four RTX 3090", gpus: slices.Concat(two3090, two3090), ram: largeRAM,
		scenes: []singleScene{scene(wan, noLoss, 2.95), scene(zImage, noLoss, noLoss, 1.85)},
	}, {
		name: "3060-large", title: "two RTX 3060", gpus: two3060, ram: largeRAM,
		scenes: []singleScene{scene(fluxModel(), noLoss, 1.65), scene(qwenImageModel(), noLoss, 1.7)},
	}}
}

// listFiles returns the model files of all scenes.
func (setup singleHousehold) listFiles() (files []modelFile) {
	for _, s := range setup.scenes {
		files = append(files, s.model.files()...)
	}
	slices.Sort(files)
	return slices.Compact(files)
}

// describeSlots returns the stand-in's setting for the MB/s between the RAM and each GPU.
func (setup singleHousehold) describeSlots() string {
	rates := slices.Repeat([]string{fmt.Sprint(pcie4x8)}, len(setup.gpus))
	if setup.hasSlowSlot {
		rates[len(rates)-1] = fmt.Sprint(pcie3x4)
	}
	return "copy_mbps=" + strings.Join(rates, ",")
}

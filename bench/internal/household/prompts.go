// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"fmt"
	"maps"
	"strconv"
)

const (
	householdSteps  = 3
	householdPixels = 256
	// A video of 97 frames has six windows of 17 frames that overlap by 4.
	householdWindows, windowSteps = 6, 2
	householdTiles                = 16
	// Five keyframes are the default of ComfyUI's node.
	scheduledSteps, scheduledKeyframes = 8, 5
)

type nodeInputs map[string]any

// promptGraph is a prompt in the form of ComfyUI's API.
type promptGraph map[string]any

// add adds a node, and returns the link to its first output.
func (g promptGraph) add(class string, inputs nodeInputs) []any {
	id := strconv.Itoa(len(g) + 1)
	g[id] = map[string]any{"class_type": class, "inputs": inputs}
	return []any{id, 0}
}

// movedLoaders has the node pack's class for each of ComfyUI's loaders, and its input that names the file.
var movedLoaders = map[string]struct{ class, input string }{
	"UNETLoader":             {"DistorchLoadDiffusionModel", "model"},
	"CLIPLoader":             {"DistorchLoadCLIP", "clip_name1"},
	"CheckpointLoaderSimple": {"DistorchLoadCheckpoint", "ckpt_name"},
	"VAELoader":              {"DistorchLoadVAE", "vae_name"},
	"ControlNetLoader":       {"DistorchLoadControlNet", "control_net_name"},
}

// emptyLatents has the class that makes each model's empty latent.
var emptyLatents = map[string]string{"flux": "EmptySD3LatentImage", "unet": "EmptyLatentImage"}

// promptWriter writes the prompts of `bench household` for one ComfyUI.
type promptWriter struct {
	// moved has the inputs of the node pack's loaders, by ComfyUI's class. If it is nil, the prompts
	// use ComfyUI's own loaders.
	moved map[string]nodeInputs
}

// load adds a loader. input is the input of ComfyUI's class that names the file.
func (w promptWriter) load(g promptGraph, class, input, file string) []any {
	inputs := nodeInputs{}
	if w.moved != nil {
		inputs = maps.Clone(w.moved[class])
	}
	switch {
	case class == "CLIPLoader":
		inputs["type"] = "stable_diffusion"
	case class == "UNETLoader" && w.moved == nil:
		inputs["weight_dtype"] = "default"
	case class == "UNETLoader":
		inputs["dtype"] = "f32" // as ComfyUI computes on a CPU
	}
	if w.moved != nil {
		class, input = movedLoaders[class].class, movedLoaders[class].input
	}
	inputs[input] = file + ".safetensors"
	return g.add(class, inputs)
}

// imageRequest describes a text-to-image prompt. Zero values leave a feature out.
type imageRequest struct {
	model       string // "flux" has a hand-written graph, and "unet" is recorded
	seed        int
	text        string
	batch       int
	extraPixels int
	lora        float64
	controlNet  string
}

func (w promptWriter) image(r imageRequest) promptGraph {
	g := promptGraph{}
	model := w.load(g, "UNETLoader", "unet_name", r.model)
	if r.lora != 0 {
		model = g.add("LoraLoaderModelOnly", nodeInputs{"model": model, "lora_name": r.model + "_style.safetensors", "strength_model": r.lora})
	}
	positive, negative := w.encode(g, r.text)
	size := householdPixels + r.extraPixels
	if r.controlNet != "" {
		positive = g.add("ControlNetApplyAdvanced", nodeInputs{
			"positive": positive, "negative": negative, "strength": 1.0, "start_percent": 0.0, "end_percent": 1.0,
			"control_net": w.load(g, "ControlNetLoader", "control_net_name", r.controlNet),
			"image":       g.add("EmptyImage", nodeInputs{"width": size, "height": size, "batch_size": 1, "color": 0x808080}),
		})
		negative = []any{positive[0], 1}
	}
	latent := g.add(emptyLatents[r.model], nodeInputs{"width": size, "height": householdPixels, "batch_size": max(r.batch, 1)})
	latent = addSampler(g, model, positive, negative, latent, r.seed, householdSteps)
	images := g.add("VAEDecode", nodeInputs{"samples": latent, "vae": w.load(g, "VAELoader", "vae_name", r.model+"_vae")})
	g.add("SaveImage", nodeInputs{"images": images, "filename_prefix": "image"})
	return g
}

// scheduledLoRA returns a prompt that only samples, while a LoRA hook fades out. Each round has
// other strengths. ComfyUI caches the encoded text.
func (w promptWriter) scheduledLoRA(model string, round int) promptGraph {
	g := promptGraph{}
	hooks := g.add("SetHookKeyframes", nodeInputs{
		"hooks": g.add("CreateHookLoraModelOnly", nodeInputs{"lora_name": model + "_style.safetensors", "strength_model": 1.0}),
		"hook_kf": g.add("CreateHookKeyframesInterpolated", nodeInputs{
			"strength_start": 1 + float64(round)/20, "strength_end": 0.2, "interpolation": "linear",
			"start_percent": 0.0, "end_percent": 0.8, "keyframes_count": scheduledKeyframes, "print_keyframes": false,
		}),
	})
	positive, negative := w.encode(g, "")
	positive = g.add("ConditioningSetProperties", nodeInputs{"cond_NEW": positive, "strength": 1.0, "set_cond_area": "default", "hooks": hooks})
	latent := g.add(emptyLatents[model], nodeInputs{"width": householdPixels, "height": householdPixels, "batch_size": 1})
	latent = addSampler(g, w.load(g, "UNETLoader", "unet_name", model), positive, negative, latent, 0, scheduledSteps)
	g.add("SaveLatent", nodeInputs{"samples": latent, "filename_prefix": "scheduled"})
	return g
}

// queue returns the prompts that "Run × count" queues. They differ in their seeds.
func (w promptWriter) queue(round, count int) (prompts []promptGraph) {
	for i := range count {
		prompts = append(prompts, w.image(imageRequest{model: "flux", seed: 1000*count + round*count + i}))
	}
	return prompts
}

func (w promptWriter) tiles(round int) promptGraph {
	g := promptGraph{}
	latent := g.add("LoadLatent", nodeInputs{"latent": "tiles.latent"})
	images := g.add("VAEDecodeTiled", nodeInputs{
		"samples":   g.add("LatentMultiply", nodeInputs{"samples": latent, "multiplier": 1 + float64(round)/20}),
		"vae":       w.load(g, "VAELoader", "vae_name", "flux_vae"),
		"tile_size": 256, "overlap": 64, "temporal_size": 64, "temporal_overlap": 8,
	})
	g.add("SaveImage", nodeInputs{"images": images, "filename_prefix": "tiles"})
	return g
}

func (w promptWriter) windows(round int) promptGraph {
	g := promptGraph{}
	model := g.add("WanContextWindowsManual", nodeInputs{
		"model": w.load(g, "UNETLoader", "unet_name", "wan"), "context_length": 17, "context_overlap": 4, "context_schedule": "standard_static",
		"context_stride": 1, "closed_loop": false, "fuse_method": "pyramid", "freenoise": true, "retain_first_frame": false, "split_conds_to_windows": false,
	})
	positive, negative := w.encode(g, "")
	latent := g.add("EmptyHunyuanLatentVideo", nodeInputs{"width": 128, "height": 128, "length": 97, "batch_size": 1})
	g.add("SaveLatent", nodeInputs{"samples": addSampler(g, model, positive, negative, latent, round, windowSteps), "filename_prefix": "windows"})
	return g
}

func (w promptWriter) encode(g promptGraph, text string) (positive, negative []any) {
	clip := w.load(g, "CLIPLoader", "clip_name", "clip_l")
	positive = g.add("CLIPTextEncode", nodeInputs{"clip": clip, "text": fmt.Sprint("a lighthouse at dusk", text)})
	return positive, g.add("ConditioningZeroOut", nodeInputs{"conditioning": positive})
}

// addSampler adds a sampler without guidance, so that a step is one forward for each batch row or window.
func addSampler(g promptGraph, model, positive, negative, latent []any, seed, steps int) []any {
	return g.add("KSampler", nodeInputs{
		"model": model, "positive": positive, "negative": negative, "latent_image": latent,
		"seed": seed, "steps": steps, "cfg": 1.0, "sampler_name": "euler", "scheduler": "simple", "denoise": 1.0,
	})
}

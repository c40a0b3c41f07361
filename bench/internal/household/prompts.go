// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package household

import (
	"fmt"
	"maps"

	"github.com/distorch/distorch/bench/internal/comfyui"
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

// emptyLatents has the class that makes each model's empty latent.
var emptyLatents = map[string]string{"flux": "EmptySD3LatentImage", "unet": "EmptyLatentImage"}

// PromptWriter writes the prompts of `bench household` for one ComfyUI.
type PromptWriter struct {
	// Moved has the inputs of the node pack's loaders, by ComfyUI's class. If it is nil, the prompts
	// use ComfyUI's own loaders.
	Moved map[string]comfyui.Inputs
}

// load adds a loader. input is the input of ComfyUI's class that names the file.
func (w PromptWriter) load(g comfyui.Graph, class, input, file string) []any {
	inputs := comfyui.Inputs{}
	if w.Moved != nil {
		inputs = maps.Clone(w.Moved[class])
	}
	switch {
	case class == "CLIPLoader":
		inputs["type"] = "stable_diffusion"
	case class == "UNETLoader" && w.Moved == nil:
		inputs["weight_dtype"] = "default"
	case class == "UNETLoader":
		inputs["dtype"] = "f32" // as ComfyUI computes on a CPU
	}
	if w.Moved != nil {
		class, input = comfyui.MovedLoaders[class].Class, comfyui.MovedLoaders[class].Input
	}
	inputs[input] = file + ".safetensors"
	return g.Add(class, inputs)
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

func (w PromptWriter) image(r imageRequest) comfyui.Graph {
	g := comfyui.Graph{}
	model := w.load(g, "UNETLoader", "unet_name", r.model)
	if r.lora != 0 {
		model = g.Add("LoraLoaderModelOnly", comfyui.Inputs{"model": model, "lora_name": r.model + "_style.safetensors", "strength_model": r.lora})
	}
	positive, negative := w.encode(g, r.text)
	size := householdPixels + r.extraPixels
	if r.controlNet != "" {
		positive = g.Add("ControlNetApplyAdvanced", comfyui.Inputs{
			"positive": positive, "negative": negative, "strength": 1.0, "start_percent": 0.0, "end_percent": 1.0,
			"control_net": w.load(g, "ControlNetLoader", "control_net_name", r.controlNet),
			"image":       g.Add("EmptyImage", comfyui.Inputs{"width": size, "height": size, "batch_size": 1, "color": 0x808080}),
		})
		negative = []any{positive[0], 1}
	}
	latent := g.Add(emptyLatents[r.model], comfyui.Inputs{"width": size, "height": householdPixels, "batch_size": max(r.batch, 1)})
	latent = addSampler(g, model, positive, negative, latent, r.seed, householdSteps)
	images := g.Add("VAEDecode", comfyui.Inputs{"samples": latent, "vae": w.load(g, "VAELoader", "vae_name", r.model+"_vae")})
	g.Add("SaveImage", comfyui.Inputs{"images": images, "filename_prefix": "image"})
	return g
}

// scheduledLoRA returns a prompt that only samples, while a LoRA hook fades out. Each round has
// other strengths. ComfyUI caches the encoded text.
func (w PromptWriter) scheduledLoRA(model string, round int) comfyui.Graph {
	g := comfyui.Graph{}
	hooks := g.Add("SetHookKeyframes", comfyui.Inputs{
		"hooks": g.Add("CreateHookLoraModelOnly", comfyui.Inputs{"lora_name": model + "_style.safetensors", "strength_model": 1.0}),
		"hook_kf": g.Add("CreateHookKeyframesInterpolated", comfyui.Inputs{
			"strength_start": 1 + float64(round)/20, "strength_end": 0.2, "interpolation": "linear",
			"start_percent": 0.0, "end_percent": 0.8, "keyframes_count": scheduledKeyframes, "print_keyframes": false,
		}),
	})
	positive, negative := w.encode(g, "")
	positive = g.Add("ConditioningSetProperties", comfyui.Inputs{"cond_NEW": positive, "strength": 1.0, "set_cond_area": "default", "hooks": hooks})
	latent := g.Add(emptyLatents[model], comfyui.Inputs{"width": householdPixels, "height": householdPixels, "batch_size": 1})
	latent = addSampler(g, w.load(g, "UNETLoader", "unet_name", model), positive, negative, latent, 0, scheduledSteps)
	g.Add("SaveLatent", comfyui.Inputs{"samples": latent, "filename_prefix": "scheduled"})
	return g
}

func (w PromptWriter) tiles(round int) comfyui.Graph {
	g := comfyui.Graph{}
	latent := g.Add("LoadLatent", comfyui.Inputs{"latent": "tiles.latent"})
	images := g.Add("VAEDecodeTiled", comfyui.Inputs{
		"samples":   g.Add("LatentMultiply", comfyui.Inputs{"samples": latent, "multiplier": 1 + float64(round)/20}),
		"vae":       w.load(g, "VAELoader", "vae_name", "flux_vae"),
		"tile_size": 256, "overlap": 64, "temporal_size": 64, "temporal_overlap": 8,
	})
	g.Add("SaveImage", comfyui.Inputs{"images": images, "filename_prefix": "tiles"})
	return g
}

func (w PromptWriter) windows(round int) comfyui.Graph {
	g := comfyui.Graph{}
	model := g.Add("WanContextWindowsManual", comfyui.Inputs{
		"model": w.load(g, "UNETLoader", "unet_name", "wan"), "context_length": 17, "context_overlap": 4, "context_schedule": "standard_static",
		"context_stride": 1, "closed_loop": false, "fuse_method": "pyramid", "freenoise": true, "retain_first_frame": false, "split_conds_to_windows": false,
	})
	positive, negative := w.encode(g, "")
	latent := g.Add("EmptyHunyuanLatentVideo", comfyui.Inputs{"width": 128, "height": 128, "length": 97, "batch_size": 1})
	g.Add("SaveLatent", comfyui.Inputs{"samples": addSampler(g, model, positive, negative, latent, round, windowSteps), "filename_prefix": "windows"})
	return g
}

func (w PromptWriter) encode(g comfyui.Graph, text string) (positive, negative []any) {
	clip := w.load(g, "CLIPLoader", "clip_name", "clip_l")
	positive = g.Add("CLIPTextEncode", comfyui.Inputs{"clip": clip, "text": fmt.Sprint("a lighthouse at dusk", text)})
	return positive, g.Add("ConditioningZeroOut", comfyui.Inputs{"conditioning": positive})
}

// addSampler adds a sampler without guidance, so that a step is one forward for each batch row or window.
func addSampler(g comfyui.Graph, model, positive, negative, latent []any, seed, steps int) []any {
	return g.Add("KSampler", comfyui.Inputs{
		"model": model, "positive": positive, "negative": negative, "latent_image": latent,
		"seed": seed, "steps": steps, "cfg": 1.0, "sampler_name": "euler", "scheduler": "simple", "denoise": 1.0,
	})
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package evening

import "github.com/distorch/distorch/bench/internal/comfyui"

// fluxModel returns FLUX.1 dev in fp8. Its scenes have no form with moved loaders.
func fluxModel() eveningModel {
	return eveningModel{
		name: "flux", title: "FLUX.1 dev", pixels: 1024, steps: 20, sample: (*templateGraph).sampleFLUX,
		diffusion: []modelFile{"diffusion_models/flux1-dev-fp8"}, vae: "vae/ae",
		encoder: "text_encoders/clip_l", secondEncoder: "text_encoders/t5xxl_fp8_e4m3fn_scaled", encoderType: "flux",
	}
}

// qwenImageModel returns Qwen-Image in fp8 with its Lightning LoRA. Its VAE has the architecture of WAN's.
func qwenImageModel() eveningModel {
	return eveningModel{
		name: "qwen-image", title: "Qwen-Image Lightning", pixels: 1328, steps: 8, sample: (*templateGraph).sampleQwenImage,
		diffusion: []modelFile{"diffusion_models/qwen_image_fp8"}, loras: []modelFile{"loras/qwen_image_lightning_8steps"},
		encoder: "text_encoders/qwen_2.5_vl_7b_fp8_scaled", encoderType: "qwen_image", vae: "vae/wan_2.1_vae",
	}
}

func (g *templateGraph) sampleFLUX() []any { return g.sampleWithoutGuidance(g.diffusion[0], "euler") }

func (g *templateGraph) sampleQwenImage() []any {
	return g.sampleWithoutGuidance(g.Add("ModelSamplingAuraFlow", comfyui.Inputs{"model": g.diffusion[0], "shift": 3.1}), "euler")
}

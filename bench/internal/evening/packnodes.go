// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package evening

import (
	"maps"

	"github.com/distorch/distorch/bench/internal/comfyui"
)

const (
	// detectorNodes has a face detector that always finds the same face.
	detectorNodes = "comfyui/tests/bench_evening_detector.py"

	ipAdapterFile  modelFile = "ipadapter/ip-adapter_sdxl_vit-h"
	clipVisionFile modelFile = "clip_vision/clip_vit_h"
)

// packNodes are the nodes of third-party packs in SDXL's template.
type packNodes struct {
	hasPowerLoRA bool // rgthree's Power Lora Loader takes the place of ComfyUI's LoRA loader.
	hasIPAdapter bool
	hasDetailer  bool // Impact Pack's FaceDetailer samples one face at 1024×1024, with two fifths of the steps.
}

func (p packNodes) join(other packNodes) packNodes {
	return packNodes{p.hasPowerLoRA || other.hasPowerLoRA, p.hasIPAdapter || other.hasIPAdapter, p.hasDetailer || other.hasDetailer}
}

// kleinGGUFModel returns FLUX.2 klein 4B in Q8_0, which needs the pack ComfyUI-GGUF.
func kleinGGUFModel() eveningModel {
	model := eveningModels()[0]
	model.name, model.title = "klein-gguf", model.title+" as GGUF"
	model.diffusion = []modelFile{"diffusion_models/flux-2-klein-4b" + ggufMark}
	return model
}

func (g *templateGraph) addPowerLoRA(checkpoint []any) []any {
	return g.Add("Power Lora Loader (rgthree)", comfyui.Inputs{
		"model": checkpoint, "clip": []any{checkpoint[0], 1},
		"lora_1": map[string]any{"on": true, "lora": g.model.loras[0].name(), "strength": g.strength},
	})
}

func (g *templateGraph) addIPAdapter(model []any) []any {
	return g.Add("IPAdapterAdvanced", comfyui.Inputs{
		"model":       model,
		"ipadapter":   g.Add("IPAdapterModelLoader", comfyui.Inputs{"ipadapter_file": ipAdapterFile.name()}),
		"clip_vision": g.Add("CLIPVisionLoader", comfyui.Inputs{"clip_name": clipVisionFile.name()}),
		"image":       g.Add("EmptyImage", comfyui.Inputs{"width": 512, "height": 512, "batch_size": 1, "color": 0xC86432}),
		"weight":      0.8, "weight_type": "linear", "combine_embeds": "concat", "start_at": 0, "end_at": 1, "embeds_scaling": "V only",
	})
}

// addDetailer returns the detailed images. Its other settings are the node's defaults.
func (g *templateGraph) addDetailer(images []any) []any {
	inputs := g.makeSDXLSettings(countSecondPassSteps(g.steps), 0.5)
	maps.Copy(inputs, comfyui.Inputs{
		"image": images, "clip": g.clip, "vae": g.vae, "bbox_detector": g.Add("EveningFaceDetector", comfyui.Inputs{}),
		"guide_size": 512, "guide_size_for": true, "max_size": 1024, "feather": 5, "noise_mask": true, "force_inpaint": true,
		"bbox_threshold": 0.5, "bbox_dilation": 10, "bbox_crop_factor": 3, "drop_size": 10, "wildcard": "", "cycle": 1,
		"sam_detection_hint": "center-1", "sam_dilation": 0, "sam_threshold": 0.93, "sam_bbox_expansion": 0,
		"sam_mask_hint_threshold": 0.7, "sam_mask_hint_use_negative": "False", "noise_mask_feather": 20,
	})
	return g.Add("FaceDetailer", inputs)
}

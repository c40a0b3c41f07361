// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package families

import "github.com/distorch/distorch/model/arch"

// foreign returns the unsupported kinds of files that are recognised by their tensor names, in the order in which
// they are tested. It follows ComfyUI's model_detection.py.
func foreign() []arch.Foreign {
	return []arch.Foreign{
		{Name: "a LoRA, not a model (add it to a model with deploy --lora)", Markers: []string{"lora_"}, OmitNearest: true},
		{Name: "a LoRA, not a model (add it to a model with deploy --lora)", Markers: []string{".lora_A.weight"}, OmitNearest: true},
		{Name: "a LoRA, not a model (add it to a model with deploy --lora)", Markers: []string{".lora_down.weight"}, OmitNearest: true},
		{Name: "WAN's VACE module alone, without the model that it steers; use a whole VACE model, such as wan2.1_vace_14B", Markers: []string{"vace_blocks.", "vace_patch_embedding."}, OmitNearest: true},
		{Name: "HiDream", Markers: []string{"caption_projection.0.linear.weight"}},
		{Name: "MiniMax H3", Markers: []string{"video_patch_proj.weight", "audio_patch_proj.weight"}},
		{Name: "SDXL", Markers: []string{"input_blocks.", "label_emb."}},
		{Name: "Stable Diffusion 1.x or 2.x", Markers: []string{"input_blocks.", "output_blocks."}},
		{Name: "a Stable Diffusion model under diffusers names", Markers: []string{"down_blocks.", "up_blocks."}},
		{Name: "a FLUX ControlNet", Markers: []string{"controlnet_blocks."}},
		{Name: "a T5 text encoder", Markers: []string{"encoder.block.0.", "shared.weight"}},
		{Name: "a CLIP text encoder", Markers: []string{"text_model."}},
		{Name: "a language model", Markers: []string{"model.layers."}},
		{Name: "a language model or text encoder under llama.cpp's names", Markers: []string{"token_embd.weight"}, OmitNearest: true},
		{Name: "a VAE", Markers: []string{"decoder.conv_in.weight"}},
	}
}

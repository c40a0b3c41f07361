// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package evening

import "github.com/distorch/distorch/bench/internal/comfyui"

const ltxFrameRate = 25

// wholeLTXModel returns LTX-2 at its published size, which a GPU of 12 GB must offload.
func wholeLTXModel() eveningModel {
	m := ltxModel()
	m.name, m.title, m.diffusion = "whole-ltx-2", "LTX-2 in two stages", []modelFile{"checkpoints/ltx-2-19b-fp8"}
	return m
}

// ltxModel returns LTX-2 with a quarter of its blocks, at their published widths. That is as much work for ComfyUI's
// CPU as the whole model on a much faster GPU. Its scenes have no form with moved loaders.
func ltxModel() eveningModel {
	return eveningModel{
		name: "ltx-2", title: "LTX-2 in two stages (12 of its 48 blocks)", pixels: 640, frames: 49, sample: (*templateGraph).sampleLTX,
		diffusion: []modelFile{"checkpoints/ltx-2-12-blocks-fp8"}, encoder: "text_encoders/gemma_3_12B_it_fp4_mixed",
		upscaler: "latent_upscale_models/ltx-2-spatial-upscaler-x2",
	}
}

// addLTXLoaders adds the loaders that read LTX-2's checkpoint.
func (g *templateGraph) addLTXLoaders() {
	name := g.model.diffusion[0].name()
	checkpoint := g.Add("CheckpointLoaderSimple", comfyui.Inputs{"ckpt_name": name})
	g.diffusion, g.vae = [][]any{checkpoint}, []any{checkpoint[0], 2}
	g.clip = g.Add("LTXAVTextEncoderLoader", comfyui.Inputs{"text_encoder": g.model.encoder.name(), "ckpt_name": name, "device": "default"})
}

// sampleLTX samples 8 steps at half the size, upscales the latent, and samples 3 more steps. It also decodes the sound.
func (g *templateGraph) sampleLTX() []any {
	texts := g.Add("LTXVConditioning", comfyui.Inputs{"positive": g.positive, "negative": g.addZeroText(), "frame_rate": ltxFrameRate})
	guider := g.Add("CFGGuider", comfyui.Inputs{"model": g.diffusion[0], "positive": texts, "negative": []any{texts[0], 1}, "cfg": 1})
	audioVAE := g.Add("LTXVAudioVAELoader", comfyui.Inputs{"ckpt_name": g.model.diffusion[0].name()})
	video := g.Add("EmptyLTXVLatentVideo", comfyui.Inputs{"width": g.pixels / 2, "height": g.videoHeight() / 2, "length": g.model.frames, "batch_size": 1})
	audio := g.Add("LTXVEmptyLatentAudio", comfyui.Inputs{"frames_number": g.model.frames, "frame_rate": ltxFrameRate, "batch_size": 1, "audio_vae": audioVAE})
	for stage, sigmas := range []string{"1, 0.99, 0.98, 0.97, 0.95, 0.9, 0.7, 0.4, 0", "0.9, 0.7, 0.4, 0"} {
		if stage > 0 {
			upscaler := g.Add("LatentUpscaleModelLoader", comfyui.Inputs{"model_name": g.model.upscaler.name()})
			video = g.Add("LTXVLatentUpsampler", comfyui.Inputs{"samples": video, "upscale_model": upscaler, "vae": g.vae})
		}
		video = g.Add("LTXVSeparateAVLatent", comfyui.Inputs{"av_latent": g.Add("SamplerCustomAdvanced", comfyui.Inputs{
			"guider":       guider,
			"noise":        g.Add("RandomNoise", comfyui.Inputs{"noise_seed": g.seed}),
			"sampler":      g.Add("KSamplerSelect", comfyui.Inputs{"sampler_name": "euler"}),
			"sigmas":       g.Add("ManualSigmas", comfyui.Inputs{"sigmas": sigmas}),
			"latent_image": g.Add("LTXVConcatAVLatent", comfyui.Inputs{"video_latent": video, "audio_latent": audio}),
		})})
		audio = []any{video[0], 1}
	}
	g.audio = g.Add("LTXVAudioVAEDecode", comfyui.Inputs{"samples": audio, "audio_vae": audioVAE})
	return video
}

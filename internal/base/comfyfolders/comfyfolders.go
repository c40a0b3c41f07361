// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package comfyfolders names the kinds of model folders that ComfyUI's loaders read.
//
// Agents import it to classify their files, and coordinators to list the files of a kind. It is pure.
package comfyfolders

import "slices"

// The kinds of the folders with diffusion models, checkpoints and LoRAs.
const (
	DiffusionModels = "diffusion_models"
	Checkpoints     = "checkpoints"
	LoRAs           = "loras"
)

// VAEApprox is ComfyUI's folder of tiny autoencoders. Agents scan it for the decoders of streams. It is not
// one of Kinds, because no loader node offers its files.
const VAEApprox = "vae_approx"

// SearchOrder returns the position of a folder name among those of its kind, from 0 to 2. ComfyUI
// takes a file from the first folder that has it.
func SearchOrder(name string) int32 {
	switch name {
	case DiffusionModels, "clip", "t2i_adapter":
		return 1
	case "unet_gguf", "clip_gguf":
		return 2
	}
	return 0
}

// Kinds returns the kinds by ComfyUI's current names.
func Kinds() []string {
	return []string{"diffusion_models", "checkpoints", "text_encoders", "vae", "clip_vision", "controlnet", "model_patches", "upscale_models", "latent_upscale_models", LoRAs}
}

// ForDirectJobs returns the folders of ComfyUI's other models. No loader of distorch offers their files, but
// jobs have them copied.
func ForDirectJobs() []string {
	return []string{
		"embeddings", "style_models", "gligen", "hypernetworks", "photomaker", "audio_encoders", "background_removal",
		"frame_interpolation", "geometry_estimation", "optical_flow", "detection",
	}
}

// Names returns all folder names that agents scan in a ComfyUI installation: the kinds, their legacy
// names, the names that ComfyUI-GGUF adds, diffusers, VAEApprox and ForDirectJobs.
func Names() []string {
	return append([]string{
		"diffusion_models", "unet", "unet_gguf", "checkpoints", "diffusers", LoRAs,
		"text_encoders", "clip", "clip_gguf", "vae", "clip_vision", "controlnet", "t2i_adapter", "model_patches", "upscale_models",
		"latent_upscale_models", VAEApprox,
	}, ForDirectJobs()...)
}

// KindOf returns the kind of a folder name, or "" if the name implies none. A diffusers folder holds
// several kinds.
func KindOf(name string) string {
	switch name {
	case "unet", "unet_gguf":
		return "diffusion_models"
	case "clip", "clip_gguf":
		return "text_encoders"
	case "t2i_adapter":
		return "controlnet"
	}
	if slices.Contains(Kinds(), name) {
		return name
	}
	return ""
}

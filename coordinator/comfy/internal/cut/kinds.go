// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cut

import "strings"

// kind says whether the value on a link can be sent to another worker.
// Lower kinds are kept on one worker first.
type kind int

const (
	live        kind = iota // an object in the worker's process, such as a model
	suspected               // was a live object in an earlier prompt
	unknownLoad             // a node pack's own type that looks like a model
	unknown                 // any other type of a node pack
	largeData
	smallData
)

func (k kind) isData() bool { return k >= largeData }

const conditioning = "CONDITIONING"

// kindOfType classifies ComfyUI's own types. All others are unknown.
func kindOfType(name string) kind {
	switch name {
	case "IMAGE", "MASK", "AUDIO", "VOXEL":
		return largeData
	case "LATENT", conditioning, "SIGMAS", "STRING", "INT", "FLOAT", "BOOLEAN", "COMBO", "COLOR",
		"BOUNDING_BOX", "TIMESTEPS_RANGE", "WAN_CAMERA_EMBEDDING", "AUDIO_ENCODER_OUTPUT", "TRACKS":
		return smallData
	case "MODEL", "CLIP", "VAE", "CLIP_VISION", "CLIP_VISION_OUTPUT", "CONTROL_NET", "STYLE_MODEL", "GLIGEN",
		"UPSCALE_MODEL", "LATENT_UPSCALE_MODEL", "MODEL_PATCH", "AUDIO_ENCODER", "PHOTOMAKER", "BACKGROUND_REMOVAL",
		"SAMPLER", "GUIDER", "NOISE", "HOOKS", "HOOK_KEYFRAMES", "LATENT_OPERATION", "VIDEO":
		return live
	}
	return unknown
}

// entersConditioning reports whether a node stores an input of this type in its CONDITIONING.
func entersConditioning(name string) bool {
	return name == "CONTROL_NET" || name == "GLIGEN" || name == "HOOKS"
}

// looksLikeModel guesses whether a link of an unknown type carries a model. The guess only
// decides which link is tried first when one of several has to be split.
func looksLikeModel(source *vertex, typeName string) bool {
	return len(source.Links) == 0 || strings.Contains(source.Class, "Load") || strings.Contains(typeName, "MODEL")
}

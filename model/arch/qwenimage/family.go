// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package qwenimage defines the architecture of Qwen-Image and Qwen-Image-Edit.
//
// model/families imports it. Other packages reach the family through that registry.
//
// All variants have the same sizes and are detected by txt_norm. ComfyUI's files mark Edit 2511 with
// __index_timestep_zero__. A file with time_text_embed.addition_t_embedding is Qwen-Image-Layered, which is
// refused.
package qwenimage

import (
	"errors"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/sampling"
	"github.com/distorch/distorch/model/tensor"
)

const (
	name  = "qwen_image"
	title = "Qwen-Image"
)

// Family is Qwen-Image.
type Family struct{}

// Name returns "qwen_image".
func (Family) Name() string { return name }

// Title returns "Qwen-Image".
func (Family) Title() string { return title }

// Params parses stored hyper-parameters into a Model.
func (Family) Params(values map[string]string) (arch.Params, error) {
	return arch.ReadParams[Model](values)
}

// Smallest returns a model with one block.
func (Family) Smallest() arch.Params {
	return Model{Channels: 16, Hidden: 64, Heads: 2, MLP: 256, Context: 64, Blocks: 1, Axes: []int64{8, 12, 12}}
}

// Published returns the sizes that every Qwen-Image and Qwen-Image-Edit has.
func (Family) Published() []arch.Published {
	return []arch.Published{{
		Name: "qwen-image", Title: title, Source: "Qwen/Qwen-Image transformer/config.json", Branches: 2,
		Params:   Model{Channels: 16, Hidden: 3072, Heads: 24, MLP: 12288, Context: 3584, Blocks: 60, Axes: []int64{16, 56, 56}},
		Workload: map[string]int64{"width": 1328, "height": 1328, "text_tokens": 128},
	}}
}

// Traits returns WAN's latents with one frame, and the noise levels of ModelSamplingFlux at mu 1.15 (ComfyUI
// comfy/supported_models.py).
func (f Model) Traits() arch.Traits {
	return arch.Traits{
		Latent:     arch.WAN21(1),
		Heads:      f.Heads,
		Shift:      1.15,
		Levels:     sampling.ExponentialLevels,
		References: arch.References{Max: refs, Methods: f.methods(), Fallback: byOffset},
		Companions: arch.Companions{Type: "qwen_image", Encoders: []string{"qwen_2.5_vl"}, VAE: "qwen_image"},
		UNetConfig: map[string]int64{"num_attention_heads": f.Heads, "attention_head_dim": f.headSize(), "joint_attention_dim": f.Context},
	}
}

// Widen returns an error, because no LoRA widens a layer of Qwen-Image.
func (f Model) Widen(weight string, to tensor.Shape) (arch.Params, error) {
	return nil, arch.Unsupported("variant", "weight %s cannot become %v", arch.Quote(weight), to)
}

// Check validates hyper-parameters from an untrusted source.
func (f Model) Check() error {
	if f.Hidden < 1 || f.Heads < 1 || f.Hidden > arch.MaxWidth || f.Blocks < 1 || f.Blocks > arch.MaxBlocks || f.Hidden%f.Heads != 0 {
		return errors.New("its width, heads or number of blocks are of no model")
	}
	return nil
}

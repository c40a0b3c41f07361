// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package qwenimage21 defines the Qwen-Image 2.1 architecture, which generates and edits images.
//
// model/families imports it. Other packages reach the family through that registry.
//
// It is detected by txt_in.text_norm and modulation.1. The gate and up weights of the feed-forward layers may
// be one tensor (gate_up), or two as in diffusers and GGUF files.
package qwenimage21

import (
	"errors"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/sampling"
	"github.com/distorch/distorch/model/tensor"
)

const (
	name  = "qwen_image21"
	title = "Qwen-Image 2.1"
)

// Family is Qwen-Image 2.1.
type Family struct{}

// Name returns "qwen_image21".
func (Family) Name() string { return name }

// Title returns "Qwen-Image 2.1".
func (Family) Title() string { return title }

// Params parses hyper-parameters into a Model.
func (Family) Params(values map[string]string) (arch.Params, error) {
	return arch.ReadParams[Model](values)
}

// Smallest returns a tiny model with one block.
func (Family) Smallest() arch.Params {
	return Model{Channels: 64, Hidden: 64, Heads: 2, MLP: 192, Context: 64, Blocks: 1, Axes: []int64{8, 12, 12}}
}

// Published returns the sizes of the only published model.
func (Family) Published() []arch.Published {
	return []arch.Published{{
		Name: "qwen-image-2.1", Title: title, Source: "huggingface/diffusers transformer_qwenimage21.py", Branches: 1,
		Params:   Model{Channels: latentChannels, Hidden: 4096, Heads: 32, MLP: 12288, Context: 4096, Blocks: 32, Axes: []int64{16, 56, 56}},
		Workload: map[string]int64{"width": 1024, "height": 1024, "text_tokens": 128},
	}}
}

// Traits returns the model's sampling properties. It uses the latents of its own VAE, and the noise
// levels of ModelSamplingFlux with mu 0.69 (ComfyUI comfy/supported_models.py).
func (f Model) Traits() arch.Traits {
	return arch.Traits{
		Latent:        f.latent(),
		Heads:         f.Heads,
		Shift:         0.69,
		Levels:        sampling.ExponentialLevels,
		References:    arch.References{Max: refs, Methods: []string{"index"}, Fallback: "index"},
		IgnoredInputs: []string{"attention_mask", "ref_latents_method"},
	}
}

// Widen always returns an error, because no LoRA widens a layer of Qwen-Image 2.1.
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

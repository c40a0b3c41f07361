// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package flux2 defines the FLUX.2 architecture: dev and klein.
//
// model/families imports it. Other packages reach the family through that registry.
//
// dev has guidance_in, and klein does not. A file with txt_norm or vector_in is a different model in ComfyUI,
// and is refused.
package flux2

import (
	"errors"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/sampling"
	"github.com/distorch/distorch/model/tensor"
)

const (
	name  = "flux2"
	title = "FLUX.2"
)

// Family is FLUX.2.
type Family struct{}

// Name returns "flux2".
func (Family) Name() string { return name }

// Title returns "FLUX.2".
func (Family) Title() string { return title }

// Params parses stored hyper-parameters into a Model.
func (Family) Params(values map[string]string) (arch.Params, error) {
	return arch.ReadParams[Model](values)
}

// Smallest returns a klein model with one block of each kind.
func (Family) Smallest() arch.Params {
	return Model{Channels: 128, Hidden: 64, Heads: 2, MLP: 192, Context: 64, Double: 1, Single: 1, Axes: []int64{8, 8, 8, 8}}
}

// Published returns the sizes of BFL's models. klein's base and distilled models have the same sizes.
func (Family) Published() []arch.Published {
	of := func(variant string, hidden, context, double, single int64, guidance bool) arch.Published {
		return arch.Published{
			Name: "flux2-" + variant, Title: title + " " + variant, Source: "black-forest-labs/flux2 src/flux2/model.py", Branches: 1,
			Params: Model{
				Channels: 128, Hidden: hidden, Heads: hidden / 128, MLP: 3 * hidden, Context: context, Double: double, Single: single,
				Axes: []int64{32, 32, 32, 32}, Guidance: guidance,
			},
			Workload: map[string]int64{"width": 1024, "height": 1024, "text_tokens": 512},
		}
	}
	return []arch.Published{of("dev", 6144, 15360, 8, 48, true), of("klein-9b", 4096, 12288, 8, 24, false), of("klein-4b", 3072, 7680, 5, 20, false)}
}

// Traits returns latents with cells of 16x16 pixels, which the VAE itself normalises, and the noise levels of
// ModelSamplingFlux at mu 2.02 (ComfyUI comfy/supported_models.py).
func (f Model) Traits() arch.Traits {
	return arch.Traits{
		Latent:        arch.Latent{Channels: f.Channels, Scale: 1, Pixels: pixels},
		Heads:         f.Heads,
		Shift:         2.02,
		Levels:        sampling.ExponentialLevels,
		References:    arch.References{Max: refs, Methods: methods(), Fallback: "offset", Unsupported: []string{"index_timestep_zero"}},
		IgnoredInputs: []string{"y"},
		Companions:    arch.Companions{Type: "flux2", Encoders: []string{f.encoder()}, VAE: "flux2"},
	}
}

// encoder returns part of the text encoder's file name. The text features are three of that encoder's layers.
func (f Model) encoder() string {
	switch f.Context / 3 {
	case 2560:
		return "qwen_3_4b"
	case 4096:
		return "qwen_3_8b"
	}
	return "mistral"
}

// Widen returns an error, because no LoRA widens a layer of FLUX.2.
func (f Model) Widen(weight string, to tensor.Shape) (arch.Params, error) {
	return nil, arch.Unsupported("variant", "weight %s cannot become %v", arch.Quote(weight), to)
}

// Check validates hyper-parameters from an untrusted source.
func (f Model) Check() error {
	if f.Hidden < 1 || f.Heads < 1 || f.Hidden > arch.MaxWidth || f.Double < 1 || f.Single < 1 || f.Double > arch.MaxBlocks || f.Single > arch.MaxBlocks || f.Hidden%f.Heads != 0 {
		return errors.New("its widths, heads or numbers of blocks are of no model")
	}
	return nil
}

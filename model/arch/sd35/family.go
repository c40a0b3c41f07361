// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package sd35 defines the Stable Diffusion 3.5 architecture: large and medium.
//
// model/families imports it. Other packages reach the family through that registry.
//
// medium has attn2 in its first blocks, and learned positions for 384 rows and columns. large has no attn2, and
// 192 rows and columns. Stable Diffusion 3, whose queries and keys are not normalised, is refused.
package sd35

import (
	"errors"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/sampling"
	"github.com/distorch/distorch/model/tensor"
)

const (
	name  = "sd35"
	title = "Stable Diffusion 3.5"
)

// Family is Stable Diffusion 3.5.
type Family struct{}

// Name returns "sd35".
func (Family) Name() string { return name }

// Title returns "Stable Diffusion 3.5".
func (Family) Title() string { return title }

// Params parses stored hyper-parameters into a Model.
func (Family) Params(values map[string]string) (arch.Params, error) {
	return arch.ReadParams[Model](values)
}

// Smallest returns a model like large, with two blocks.
func (Family) Smallest() arch.Params {
	return Model{Channels: 16, Hidden: 2 * headSize, Context: 64, Pooled: 64, Grid: 8}
}

// Published returns the sizes of Stability AI's models. large-turbo has the sizes of large and takes one forward
// per step.
func (Family) Published() []arch.Published {
	of := func(variant string, blocks, grid, dual int64, branches int) arch.Published {
		return arch.Published{
			Name: "sd3.5-" + variant, Title: title + " " + variant, Source: "stabilityai/stable-diffusion-3.5-" + variant + " transformer/config.json", Branches: branches,
			Params:   Model{Channels: 16, Hidden: blocks * headSize, Context: 4096, Pooled: 2048, Grid: grid, Dual: dual},
			Workload: map[string]int64{"width": 1024, "height": 1024, "text_tokens": 154},
		}
	}
	return []arch.Published{of("large", 38, 192, 0, 2), of("large-turbo", 38, 192, 0, 1), of("medium", 24, 384, 13, 2)}
}

// Traits returns the latents of Stable Diffusion 3's VAE, and the noise levels of ModelSamplingSD3 at shift 3
// (ComfyUI comfy/latent_formats.py, supported_models.py).
func (f Model) Traits() arch.Traits {
	return arch.Traits{
		Latent:     arch.Latent{Channels: f.Channels, Scale: 1.5305, Shift: 0.0609, Pixels: pixels},
		Heads:      f.blocks(),
		Shift:      3,
		Companions: arch.Companions{Type: "sd3", Encoders: []string{"clip_l", "clip_g", "t5xxl"}, VAE: "sd3"},
		Levels:     func(shift float64) *sampling.Levels { return sampling.DiscreteFlowLevels(shift, 1000) },
	}
}

// Widen returns an error, because no LoRA widens a layer of this model.
func (f Model) Widen(weight string, to tensor.Shape) (arch.Params, error) {
	return nil, arch.Unsupported("variant", "weight %s cannot become %v", arch.Quote(weight), to)
}

// Check validates hyper-parameters from an untrusted source.
func (f Model) Check() error {
	if f.Hidden < 2*headSize || f.Hidden > arch.MaxWidth || f.Hidden%headSize != 0 || f.Dual < 0 || f.Dual >= f.blocks() {
		return errors.New("its width or number of blocks is of no model")
	}
	if f.Grid < 1 || f.Grid > maxGrid {
		return errors.New("its learned positions are of no model")
	}
	return nil
}

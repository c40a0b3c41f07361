// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package ltxv defines the LTX-Video architecture: text-to-video, image-to-video and video-to-video.
//
// model/families imports it. Other packages reach the family through that registry.
package ltxv

import (
	"errors"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/sampling"
	"github.com/distorch/distorch/model/tensor"
)

const (
	name  = "ltxv"
	title = "LTX-Video"
)

// Family is LTX-Video.
type Family struct{}

// Name returns "ltxv".
func (Family) Name() string { return name }

// Title returns "LTX-Video".
func (Family) Title() string { return title }

// Params parses stored hyper-parameters into a Model.
func (Family) Params(values map[string]string) (arch.Params, error) {
	return arch.ReadParams[Model](values)
}

// Smallest returns a model with one block.
func (Family) Smallest() arch.Params {
	return Model{Channels: 16, Hidden: 64, Heads: 2, MLP: 256, Context: 64, Blocks: 1}
}

// Published returns the sizes of Lightricks' models.
func (Family) Published() []arch.Published {
	of := func(name, title string, m Model, width, height, frames int64) arch.Published {
		return arch.Published{
			Name: name, Title: title, Source: "Lightricks/LTX-Video configs", Params: m, Branches: 2,
			Workload: map[string]int64{"width": width, "height": height, "frames": frames, "text_tokens": 256},
		}
	}
	return []arch.Published{
		of("ltxv-13b", "LTX-Video 13B", Model{Channels: 128, Hidden: 4096, Heads: 32, MLP: 16384, Context: 4096, Blocks: 48, Causal: true}, 1216, 704, 121),
		of("ltxv-2b", "LTX-Video 2B", Model{Channels: 128, Hidden: 2048, Heads: 32, MLP: 8192, Context: 4096, Blocks: 28, Causal: true}, 768, 512, 97),
	}
}

// Traits returns latents that the VAE itself normalises, and the noise levels of ModelSamplingFlux at mu 2.37
// (ComfyUI comfy/supported_models.py).
func (f Model) Traits() arch.Traits {
	counted := int64(0)
	if f.Causal {
		counted = 1
	}
	return arch.Traits{
		Latent:     arch.Latent{Channels: f.Channels, Scale: 1, Pixels: pixels, Frames: frames},
		Heads:      f.Heads,
		Shift:      2.37,
		Levels:     sampling.ExponentialLevels,
		Step:       step(),
		Companions: arch.Companions{Type: "ltxv", Encoders: []string{"t5xxl"}, VAE: "ltxv", Rate: 25},
		Workload:   map[string]int64{"frames": 97, "text_tokens": 256},
		UNetConfig: map[string]int64{
			"in_channels": f.Channels, "caption_channels": f.Context, "num_attention_heads": f.Heads, "attention_head_dim": f.headSize(),
			"causal_temporal_positioning": counted,
		},
	}
}

// Widen returns an error, because no LoRA widens a layer of LTX-Video.
func (f Model) Widen(weight string, to tensor.Shape) (arch.Params, error) {
	return nil, arch.Unsupported("variant", "weight %s cannot become %v", arch.Quote(weight), to)
}

// Check validates hyper-parameters from an untrusted source.
func (f Model) Check() error {
	if f.Hidden < 2*axes || f.Heads < 1 || f.Hidden > arch.MaxWidth || f.Hidden%f.Heads != 0 || f.Blocks < 1 || f.Blocks > arch.MaxBlocks {
		return errors.New("its width, heads or number of blocks are of no model")
	}
	return nil
}

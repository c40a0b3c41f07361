// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package mochi defines the Mochi 1 text-to-video architecture.
//
// model/families imports it. Other packages reach the family through that registry.
package mochi

import (
	"errors"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/sampling"
	"github.com/distorch/distorch/model/tensor"
)

const (
	name  = "mochi"
	title = "Mochi"
)

// Family is Mochi.
type Family struct{}

// Name returns "mochi".
func (Family) Name() string { return name }

// Title returns "Mochi".
func (Family) Title() string { return title }

// Params parses stored hyper-parameters into a Model.
func (Family) Params(values map[string]string) (arch.Params, error) {
	return arch.ReadParams[Model](values)
}

// Smallest returns a model with two blocks.
func (Family) Smallest() arch.Params {
	return Model{Channels: channels, Hidden: 32, Text: 32, Heads: 2, Context: 32, Blocks: 2}
}

// Published returns Mochi 1 preview.
func (Family) Published() []arch.Published {
	return []arch.Published{{
		Name: "mochi", Title: title, Source: "genmoai/mochi src/genmo/mochi_preview/dit", Branches: 2,
		Params:   Model{Channels: channels, Hidden: 3072, Text: 1536, Heads: 24, Context: 4096, Blocks: 48},
		Workload: map[string]int64{"width": 848, "height": 480, "frames": 163, "text_tokens": 256},
	}}
}

// Traits returns the latents of Mochi's VAE, with 6 video frames per latent frame, and the noise levels of
// ModelSamplingDiscreteFlow at shift 6 (ComfyUI comfy/latent_formats.py, supported_models.py).
func (f Model) Traits() arch.Traits {
	latent := arch.Latent{
		Channels: f.Channels, Scale: 1, Pixels: pixels, Frames: frames,
		Means: []float64{
			-0.06730895953510081, -0.038011381506090416, -0.07477820912866141, -0.05565264470995561, 0.012767231469026969, -0.04703542746246419,
			0.043896967884726704, -0.09346305707025976, -0.09918314763016893, -0.008729793427399178, -0.011931556316503654, -0.0321993391887285,
		},
		Deviations: []float64{
			0.9263795028493863, 0.9248894543193766, 0.9393059390890617, 0.959253732819592, 0.8244560132752793, 0.917259975397747,
			0.9294154431013696, 1.3720942357788521, 0.881393668867029, 0.9168315692124348, 0.9185249279345552, 0.9274757570805041,
		},
	}
	return arch.Traits{
		Latent:        latent,
		Heads:         f.Heads,
		Shift:         6,
		Levels:        func(shift float64) *sampling.Levels { return sampling.DiscreteFlowLevels(shift, 1) },
		Unpadded:      true,
		Workload:      map[string]int64{"frames": 163, "text_tokens": 256},
		IgnoredInputs: []string{"num_tokens"},
		Companions:    arch.Companions{Type: "mochi", Encoders: []string{"t5xxl"}, VAE: "mochi", Rate: 24},
		UNetConfig: map[string]int64{
			"depth": f.Blocks, "num_heads": f.Heads, "hidden_size_x": f.Hidden, "hidden_size_y": f.Text, "t5_feat_dim": f.Context,
		},
	}
}

// Widen returns an error, because no LoRA widens a layer of Mochi.
func (f Model) Widen(weight string, to tensor.Shape) (arch.Params, error) {
	return nil, arch.Unsupported("variant", "weight %s cannot become %v", arch.Quote(weight), to)
}

// Check validates hyper-parameters from an untrusted source.
func (f Model) Check() error {
	if f.Channels != channels || f.Hidden < 1 || f.Hidden > arch.MaxWidth || f.Text < 1 || f.Text > arch.MaxWidth || f.Heads < 1 || f.Hidden%(2*f.Heads) != 0 || f.Blocks < 2 || f.Blocks > arch.MaxBlocks {
		return errors.New("its channels, widths, heads or number of blocks are of no model")
	}
	if f.Context < poolHeads || f.Context > arch.MaxWidth || f.Context%poolHeads != 0 {
		return errors.New("the width of its text features is of no model")
	}
	return nil
}

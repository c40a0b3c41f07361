// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package krea2 defines the Krea 2 architecture.
//
// model/families imports it. Other packages reach the family through that registry.
//
// Turbo and Raw have the same sizes and are detected by txtfusion.projector.
package krea2

import (
	"errors"
	"slices"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/sampling"
	"github.com/distorch/distorch/model/tensor"
)

const (
	name  = "krea2"
	title = "Krea 2"
)

// Family is Krea 2.
type Family struct{}

// Name returns "krea2".
func (Family) Name() string { return name }

// Title returns "Krea 2".
func (Family) Title() string { return title }

// Params parses stored hyper-parameters into a Model.
func (Family) Params(values map[string]string) (arch.Params, error) {
	return arch.ReadParams[Model](values)
}

// Smallest returns a model with one block of each kind.
func (Family) Smallest() arch.Params {
	return Model{
		Channels: 16, Hidden: 32, Heads: 2, KVHeads: 1, MLP: 128, Blocks: 1,
		Layers: 2, Text: 32, TextHeads: 2, TextKVHeads: 2, TextMLP: 128, LayerBlocks: 1, TextBlocks: 1,
	}
}

// Published returns Turbo and Raw, which have the same sizes. Turbo takes one forward per step.
func (Family) Published() []arch.Published {
	of := func(variant, title string, branches int) arch.Published {
		return arch.Published{
			Name: "krea2-" + variant, Title: title, Source: "diffusers transformer_krea2.py", Branches: branches,
			Params: Model{
				Channels: 16, Hidden: 6144, Heads: 48, KVHeads: 12, MLP: 16384, Blocks: 28,
				Layers: 12, Text: 2560, TextHeads: 20, TextKVHeads: 20, TextMLP: 6912, LayerBlocks: 2, TextBlocks: 2,
			},
			Workload: map[string]int64{"width": 1024, "height": 1024, "text_tokens": 128},
		}
	}
	return []arch.Published{of("turbo", title+" Turbo", 1), of("raw", title+" Raw", 2)}
}

// Traits returns WAN's latents with one frame, and the noise levels of ModelSamplingFlux at mu 1.15 (ComfyUI
// comfy/supported_models.py).
func (f Model) Traits() arch.Traits {
	latent := arch.WAN21(1)
	latent.Channels = f.Channels
	return arch.Traits{
		Latent:     latent,
		Heads:      f.Heads,
		Shift:      1.15,
		Levels:     sampling.ExponentialLevels,
		References: arch.References{Max: refs, Methods: methods(), NeedsMethod: true, Fallback: "index"},
		Companions: arch.Companions{Type: "krea2", Encoders: []string{"qwen3vl"}, VAE: "qwen_image"},
		UNetConfig: map[string]int64{"heads": f.Heads, "kvheads": f.KVHeads, "txtheads": f.TextHeads, "txtkvheads": f.TextKVHeads},
	}
}

// Widen returns an error, because no LoRA widens a layer of Krea 2.
func (f Model) Widen(weight string, to tensor.Shape) (arch.Params, error) {
	return nil, arch.Unsupported("variant", "weight %s cannot become %v", arch.Quote(weight), to)
}

// Check validates hyper-parameters from an untrusted source.
func (f Model) Check() error {
	beyond := func(maximum int64, ns ...int64) bool {
		return slices.ContainsFunc(ns, func(n int64) bool { return n < 1 || n > maximum })
	}
	if beyond(arch.WAN21Channels, f.Channels) || beyond(arch.MaxWidth, f.Hidden, f.Heads, f.KVHeads, f.MLP, f.Layers, f.Text, f.TextHeads, f.TextKVHeads, f.TextMLP) ||
		beyond(arch.MaxBlocks, f.Blocks, f.LayerBlocks, f.TextBlocks) ||
		f.Hidden%f.Heads != 0 || f.Heads%f.KVHeads != 0 || f.Text%f.TextHeads != 0 || f.TextHeads%f.TextKVHeads != 0 {
		return errors.New("its widths, heads or numbers of blocks are of no model")
	}
	return nil
}

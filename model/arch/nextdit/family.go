// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package nextdit defines the NextDiT architecture and its two families, Lumina 2 and Z-Image.
//
// model/families imports it. Other packages reach the family through that registry.
//
// Z-Image is detected by cap_pad_token and adaLN_modulation.0, and Lumina 2 by adaLN_modulation.1.
package nextdit

import (
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/sampling"
	"github.com/distorch/distorch/model/tensor"
)

// Lumina2 is the family of Lumina Image 2.0.
type Lumina2 struct{}

// ZImage is the family of Z-Image and Z-Image-Turbo.
type ZImage struct{}

func lumina2() form {
	return form{name: "lumina2", theta: 10000, timeScale: 1, headEps: 0x1p-23, modulation: "adaLN_modulation.1"}
}

func zImage() form {
	return form{name: "z_image", theta: 256, timeScale: 1000, headEps: eps, modulation: "adaLN_modulation.0", multiple: 32}
}

// Name returns "lumina2".
func (Lumina2) Name() string { return lumina2().name }

// Name returns "z_image".
func (ZImage) Name() string { return zImage().name }

// Title returns "Lumina 2".
func (Lumina2) Title() string { return "Lumina 2" }

// Title returns "Z-Image".
func (ZImage) Title() string { return "Z-Image" }

// Lumina2Model holds the hyper-parameters of a Lumina 2.
type Lumina2Model struct{ Sizes }

// ZImageModel holds the hyper-parameters of a Z-Image.
type ZImageModel struct{ Sizes }

// Arch returns "lumina2".
func (Lumina2Model) Arch() string { return lumina2().name }

// Arch returns "z_image".
func (ZImageModel) Arch() string { return zImage().name }

// Build returns the model's computation graph.
func (m Lumina2Model) Build(arch.Options) *graph.Model { return m.build(lumina2()) }

// Build returns the model's computation graph.
func (m ZImageModel) Build(arch.Options) *graph.Model { return m.build(zImage()) }

// Params parses stored hyper-parameters into a Lumina2Model.
func (Lumina2) Params(values map[string]string) (arch.Params, error) {
	return arch.ReadParams[Lumina2Model](values)
}

// Params parses stored hyper-parameters into a ZImageModel.
func (ZImage) Params(values map[string]string) (arch.Params, error) {
	return arch.ReadParams[ZImageModel](values)
}

// Smallest returns a model with one block of each kind.
func (Lumina2) Smallest() arch.Params {
	return Lumina2Model{Sizes{Channels: 16, Hidden: 48, Heads: 2, KVHeads: 1, MLP: 64, Context: 64, Time: 48, TimeInner: 48, TextRefiners: 1, ImageRefiners: 1, Layers: 1, Axes: []int64{8, 8, 8}}}
}

// Smallest returns a model with one block of each kind.
func (ZImage) Smallest() arch.Params {
	return ZImageModel{Sizes{Channels: 16, Hidden: 32, Heads: 2, KVHeads: 2, MLP: 64, Context: 64, Time: 32, TimeInner: 64, TextRefiners: 1, ImageRefiners: 1, Layers: 1, Axes: []int64{4, 6, 6}}}
}

// Published returns Lumina Image 2.0.
func (Lumina2) Published() []arch.Published {
	return []arch.Published{{
		Name: "lumina2", Title: "Lumina 2", Source: "Alpha-VLLM/Lumina-Image-2.0 transformer/config.json", Branches: 2,
		Params: Lumina2Model{Sizes{
			Channels: 16, Hidden: 2304, Heads: 24, KVHeads: 8, MLP: 9216, Context: 2304, Time: 1024, TimeInner: 1024,
			TextRefiners: 2, ImageRefiners: 2, Layers: 26, Axes: []int64{32, 32, 32},
		}},
		Workload: map[string]int64{"width": 1024, "height": 1024, "text_tokens": 128},
	}}
}

// Published returns Z-Image and Z-Image-Turbo, which has the same sizes and takes one forward per step.
func (ZImage) Published() []arch.Published {
	of := func(name, title string, branches int) arch.Published {
		return arch.Published{
			Name: name, Title: title, Source: "Tongyi-MAI/" + title + " transformer/config.json", Branches: branches,
			Params: ZImageModel{Sizes{
				Channels: 16, Hidden: 3840, Heads: 30, KVHeads: 30, MLP: 10240, Context: 2560, Time: 256, TimeInner: 1024,
				TextRefiners: 2, ImageRefiners: 2, Layers: 30, Axes: []int64{32, 48, 48},
			}},
			Workload: map[string]int64{"width": 1024, "height": 1024, "text_tokens": 64},
		}
	}
	return []arch.Published{of("z-image-turbo", "Z-Image-Turbo", 1), of("z-image", "Z-Image", 2)}
}

// traits returns the traits of both families: the latents of BFL's VAE, and the noise levels of
// ModelSamplingDiscreteFlow (ComfyUI comfy/supported_models.py).
func (s Sizes) traits(shift float64, encoder string) arch.Traits {
	return arch.Traits{
		Latent: arch.Latent{Channels: s.Channels, Scale: 0.3611, Shift: 0.1159, Pixels: pixels},
		Heads:  s.Heads,
		Shift:  shift,
		Levels: func(shift float64) *sampling.Levels { return sampling.DiscreteFlowLevels(shift, 1) },

		Companions: arch.Companions{Type: "lumina2", Encoders: []string{encoder}, VAE: "ae"},

		Reversed:      true,
		Unpadded:      true,
		IgnoredInputs: []string{"attention_mask", "num_tokens", "clip_text_pooled"},
	}
}

// Traits returns Lumina 2's latents, noise levels and companion models.
func (m Lumina2Model) Traits() arch.Traits { return m.traits(6, "gemma_2_2b") }

// Traits returns Z-Image's latents, noise levels and companion models.
func (m ZImageModel) Traits() arch.Traits { return m.traits(3, "qwen_3_4b") }

// Widen returns an error, because no LoRA widens a layer of these models.
func (s Sizes) Widen(weight string, to tensor.Shape) (arch.Params, error) {
	return nil, arch.Unsupported("variant", "weight %s cannot become %v", arch.Quote(weight), to)
}

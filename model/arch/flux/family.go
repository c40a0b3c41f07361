// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package flux defines the FLUX.1 architecture in all variants with its shapes (dev, schnell, Kontext, Krea,
// Fill, Canny and Depth), and Chroma, which uses its blocks.
//
// model/families imports it. Tests and benchmarks also import it to build their own models. Other packages
// reach the family through model/families.
//
// guidance_in distinguishes dev from schnell. img_in takes 128 features in the Control models and 384 in Fill.
// Chroma is detected by distilled_guidance_layer, a network that produces the blocks' modulations. Chroma
// Radiance works on pixels and is refused.
package flux

import "github.com/distorch/distorch/model/arch"

const (
	name  = "flux"
	title = "FLUX.1"
)

// Family is FLUX.1.
type Family struct{}

// Name returns "flux".
func (Family) Name() string { return name }

// Title returns "FLUX.1".
func (Family) Title() string { return title }

// Params parses stored hyper-parameters into a Model.
func (Family) Params(values map[string]string) (arch.Params, error) {
	return arch.ReadParams[Model](values)
}

// Smallest returns a schnell model with one block of each kind.
func (Family) Smallest() arch.Params {
	return Model{Channels: 16, Hidden: 64, Heads: 2, MLP: 256, Context: 64, Vector: 64, Double: 1, Single: 1, Axes: []int64{8, 12, 12}}
}

// Published returns dev and schnell. Kontext and Krea have the sizes of dev.
func (Family) Published() []arch.Published {
	dev := Model{Channels: 16, Hidden: 3072, Heads: 24, MLP: 12288, Context: 4096, Vector: 768, Double: 19, Single: 38, Axes: []int64{16, 56, 56}, Guidance: true}
	schnell := dev
	schnell.Guidance = false
	of := func(variant string, m Model) arch.Published {
		return arch.Published{
			Name: "flux1-" + variant, Title: title + " " + variant, Source: "black-forest-labs/flux src/flux/util.py, model.py", Params: m, Branches: 1,
			Workload: map[string]int64{"width": 1024, "height": 1024, "text_tokens": 512},
		}
	}
	return []arch.Published{of("dev", dev), of("schnell", schnell)}
}

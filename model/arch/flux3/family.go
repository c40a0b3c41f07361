// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package flux3 defines the FLUX.3 klein architecture.
//
// model/families imports it. Other packages reach the family through that registry.
//
// klein has ref_time_in, and klein base does not. Queries, keys and values may be stored in one tensor or in
// three.
package flux3

import (
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/sampling"
	"github.com/distorch/distorch/model/tensor"
)

const (
	name  = "flux3"
	title = "FLUX.3"
)

// Family is FLUX.3.
type Family struct{}

// Name returns "flux3".
func (Family) Name() string { return name }

// Title returns "FLUX.3".
func (Family) Title() string { return title }

// Params parses stored hyper-parameters into a Model.
func (Family) Params(values map[string]string) (arch.Params, error) {
	return arch.ReadParams[Model](values)
}

// Smallest returns a base model with one block of each kind.
func (Family) Smallest() arch.Params {
	return Model{Channels: 128, Hidden: 64, Heads: 2, MLP: 192, Context: 64, Separate: 1, Joint: 1, Axes: []int64{8, 8, 8, 8}}
}

// Published returns klein and the base model that it was distilled from.
func (Family) Published() []arch.Published {
	of := func(name, title string, branches int, distilled bool) arch.Published {
		return arch.Published{
			Name: name, Title: title, Source: "diffusers transformer_flux3.py", Branches: branches,
			Params: Model{
				Channels: 128, Hidden: 3072, Heads: 24, MLP: 9216, Context: 20480, Separate: 5, Joint: 28,
				Axes: []int64{32, 32, 32, 32}, Distilled: distilled,
			},
			Workload: map[string]int64{"width": 1024, "height": 1024, "text_tokens": 160},
		}
	}
	return []arch.Published{of("flux3-klein", title+" klein", 1, true), of("flux3-klein-base", title+" klein base", 2, false)}
}

// Traits returns the latents of FLUX.2's VAE, and the noise levels of ModelSamplingFlux with a ratio of noise to
// signal of 6.93 to 1 at the midpoint.
func (f Model) Traits() arch.Traits {
	t := arch.Traits{
		Latent:     arch.Latent{Channels: f.Channels, Scale: 1, Pixels: pixels},
		Step:       arch.StepInputs{Inputs: withTarget},
		Heads:      f.Heads,
		Shift:      1.936,
		Levels:     sampling.ExponentialLevels,
		References: arch.References{Max: refs, Methods: []string{"index"}},
	}
	if f.Distilled {
		t.Step.Names = []string{sigmasName}
	}
	return t
}

const (
	sigmasName = "sample_sigmas"
	targetName = "target"
)

// withTarget replaces the sampler's schedule with the noise level that this step goes to, which a distilled model
// needs. That level follows the one nearest to the first sample's timestep.
func withTarget(given map[string]arch.Input) (map[string]arch.Input, error) {
	sigmas, ok := given[sigmasName]
	if !ok {
		return given, nil
	}
	levels, own := sigmas.Values, given["timestep"].Values
	if len(levels) == 0 || len(own) == 0 {
		return nil, fmt.Errorf("%s %v and timestep %v: neither may be empty", sigmasName, sigmas.Shape, given["timestep"].Shape)
	}
	nearest := 0
	for i, l := range levels {
		if math.Abs(float64(l-own[0])) < math.Abs(float64(levels[nearest]-own[0])) {
			nearest = i
		}
	}
	out := maps.Clone(given)
	delete(out, sigmasName)
	out[targetName] = arch.Input{Shape: tensor.Shape{1}, Values: []float32{levels[min(nearest+1, len(levels)-1)]}}
	return out, nil
}

// Widen returns an error, because no LoRA widens a layer of FLUX.3.
func (f Model) Widen(weight string, to tensor.Shape) (arch.Params, error) {
	return nil, arch.Unsupported("variant", "weight %s cannot become %v", arch.Quote(weight), to)
}

// Check validates hyper-parameters from an untrusted source.
func (f Model) Check() error {
	beyond := func(maximum int64, ns ...int64) bool {
		return slices.ContainsFunc(ns, func(n int64) bool { return n < 1 || n > maximum })
	}
	if beyond(arch.MaxWidth, f.Channels, f.Hidden, f.Heads, f.MLP, f.Context) || beyond(arch.MaxBlocks, f.Separate, f.Joint) || f.Hidden%f.Heads != 0 {
		return errors.New("its widths, heads or numbers of blocks are of no model")
	}
	return nil
}

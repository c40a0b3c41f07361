// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package sampling

import "slices"

// DefaultFluxShift is mu of FLUX.1-dev at every resolution.
//
// Deprecated: Use the Shift of the model's arch.Traits.
const DefaultFluxShift = 1.15

// FluxShift returns mu for an image of the given size in pixels.
//
// Deprecated: Use [SizeShift].
func FluxShift(width, height int, baseShift, maxShift float64) float64 {
	return SizeShift(width, height, baseShift, maxShift)
}

// FluxLevels returns the noise levels of FLUX.1-dev.
//
// Deprecated: Use [ExponentialLevels].
func FluxLevels(mu float64) *Levels { return ExponentialLevels(mu) }

// LatentFormat maps a VAE's latents to the model's space and back:
// model = (vae - Shift) * Scale.
//
// Deprecated: Use arch.Latent, which also supports a scale for each channel.
// This package cannot forward to it, because package arch imports this one.
type LatentFormat struct{ Scale, Shift float32 }

// FluxLatents returns the latent format of FLUX.1.
//
// Deprecated: Use the Latent of the model's arch.Traits.
func FluxLatents() LatentFormat { return LatentFormat{Scale: 0.3611, Shift: 0.1159} }

// In maps z to the model's space, in place. An all-zero latent means "none" and stays zero.
func (f LatentFormat) In(z []float32) {
	if !slices.ContainsFunc(z, func(v float32) bool { return v != 0 }) {
		return
	}
	for i, v := range z {
		z[i] = (v - f.Shift) * f.Scale
	}
}

// Out maps x back to the VAE's space, in place.
func (f LatentFormat) Out(x []float32) {
	for i, v := range x {
		x[i] = v/f.Scale + f.Shift
	}
}

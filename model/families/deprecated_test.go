// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package families_test

import (
	"slices"
	"testing"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/flux"
	"github.com/distorch/distorch/model/sampling"
)

// The deprecated FLUX.1 names cannot import their replacements, so this test keeps them equal.
//
//nolint:staticcheck // The deprecated names are the subject.
func TestDeprecatedFluxNames(t *testing.T) {
	old := []int{arch.FluxRefs, arch.FluxRefOffset, arch.FluxRefIndex, arch.FluxRefUXO}
	if want := []int{flux.Refs, flux.RefOffset, flux.RefIndex, flux.RefUXO}; !slices.Equal(old, want) {
		t.Errorf("reference constants: got %v, want %v", old, want)
	}
	traits := flux.Model{Channels: 2, Guidance: true}.Traits()
	if got, want := sampling.FluxLevels(sampling.DefaultFluxShift).Min(), traits.Levels(traits.Shift).Min(); got != want {
		t.Errorf("lowest noise level: got %g, want %g", got, want)
	}
	if got := sampling.FluxShift(256, 256, 0.5, 1.15); got != 0.5 {
		t.Errorf("shift at 256 tokens: got %g, want the base shift", got)
	}
	for _, latent := range [][]float32{{0, 0}, {0, 1.5}} {
		got, want := slices.Clone(latent), slices.Clone(latent)
		sampling.FluxLatents().In(got)
		traits.Latent.In(1, want)
		if !slices.Equal(got, want) {
			t.Errorf("In(%v): got %v, want %v", latent, got, want)
		}
		sampling.FluxLatents().Out(got)
		traits.Latent.Out(1, want)
		if !slices.Equal(got, want) {
			t.Errorf("Out after In(%v): got %v, want %v", latent, got, want)
		}
	}
}

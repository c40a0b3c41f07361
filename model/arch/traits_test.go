// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package arch_test

import (
	"slices"
	"testing"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/tensor"
)

func TestLatentOfAVideo(t *testing.T) {
	l := arch.Latent{Channels: 2, Pixels: 8, Frames: 4, Means: []float64{1, -2}, Deviations: []float64{2, 4}}
	for frames, cells := range map[int]int64{0: 1, 1: 1, 4: 1, 5: 2, 8: 2, 81: 21} {
		if got, want := l.Shape(64, 60, frames), (tensor.Shape{1, 2, cells, 8, 8}); !got.Equal(want) {
			t.Errorf("%d frames are %v, want %v", frames, got, want)
		}
	}
	if got, want := l.ShapeFormula(), "[1,2,(frames+3)/4,height/8,width/8]"; got != want {
		t.Errorf("form %s, want %s", got, want)
	}
	z := []float32{1, 3, -2, 2, 5, 1, 6, -6} // two latents of two channels
	x := []float32{0, 1, 0, 1, 2, 0, 2, -1}
	got := slices.Clone(z)
	if l.FromVAE(2, got); !slices.Equal(got, x) {
		t.Errorf("in: %v, want %v", got, x)
	}
	if l.ToVAE(2, got); !slices.Equal(got, z) {
		t.Errorf("out: %v, want %v", got, z)
	}
	none := make([]float32, 4)
	if l.FromVAE(1, none); !slices.Equal(none, make([]float32, 4)) {
		t.Errorf("no latent became %v", none)
	}
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package statekernels

import (
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/distorch/distorch/agent/engine/native/isa"
	"github.com/distorch/distorch/internal/kernels/statecodec"
)

func drawValues(rng *rand.Rand, n int) []float32 {
	v := make([]float32, n)
	for i := range v {
		v[i] = float32(rng.NormFloat64())
	}
	return v
}

// enginetest.StateCodec compares whole tiles, in which rounding to bf16 can hide the order of a sum.
func TestSumOrder(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	for _, set := range isa.Supported() {
		for range 100 {
			v := drawValues(rng, 64)
			if got, want := Select(set).SumGroup(slices.Clone(v)), statecodec.Portable().SumGroup(v); got != want {
				t.Fatalf("%s: sum %v, want %v", set, got, want)
			}
		}
	}
}

func BenchmarkTile(b *testing.B) {
	const rows, width = 256, 5120
	rng := rand.New(rand.NewPCG(1, 2))
	draw := func() statecodec.Rows { return statecodec.Rows{F32: drawValues(rng, rows*width), Stride: width} }
	x, base, dst := draw(), draw(), draw()
	for _, set := range isa.Supported() {
		c := statecodec.New(width, 3, Select(set))
		words, scratch := make([]uint32, c.Words()), make([]float32, c.ScratchLen())
		b.Run("encode/"+set.String(), func(b *testing.B) {
			for b.Loop() {
				c.Encode(words, x, base, rows, scratch)
			}
		})
		b.Run("decode/"+set.String(), func(b *testing.B) {
			for b.Loop() {
				c.Decode(dst, words, base, rows, scratch)
			}
		})
	}
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package matmul

import (
	"bytes"
	"math/rand/v2"
	"testing"

	"github.com/distorch/distorch/agent/engine/native/isa"
)

// fillConv gives c random operands, and returns the output that the documented order of sums defines.
func fillConv(c *Conv) []byte {
	r, h, w := rand.New(rand.NewPCG(1, 2)), c.Height/c.Scale, c.Width/c.Scale
	x, kernel, bias := values(c.Type, "cancel", r, c.Frames*h*w*c.C), values(c.Type, "", r, c.N*c.C*9), values(c.Type, "", r, c.N)
	c.X, c.Bias, c.Strides = encode(c.Type, x), encode(c.Type, bias), [3]int{h * w * c.C, w * c.C, c.C}
	c.W = bytes.Repeat([]byte{0xff}, PackedConvLen(c.Type, c.N, c.C))
	for first := 0; first < c.N; first += PanelColumns {
		PackConv(c.Type, c.W, encode(c.Type, kernel[first*c.C*9:min(first+PanelColumns, c.N)*c.C*9]), c.C, first/PanelColumns)
	}
	out, tap := make([]float32, c.Frames*c.Height*c.Width*c.N), make([]float32, c.C)
	for i := range out {
		pixel, n := i/c.N, i%c.N
		for k := range 9 {
			kx, ky := k/3, k%3
			row, column := pixel/c.Width%c.Height+ky-1, pixel%c.Width+kx-1
			if row < 0 || row >= c.Height || column < 0 || column >= c.Width {
				continue
			}
			for channel := range tap {
				tap[channel] = kernel[(n*c.C+channel)*9+ky*3+kx]
			}
			out[i] = chain(c.Type, out[i], x[((pixel/c.Width/c.Height*h+row/c.Scale)*w+column/c.Scale)*c.C:][:c.C], tap)
		}
		out[i] += bias[n]
	}
	return encode(c.Type, out)
}

func TestConvEqualsTheRule(t *testing.T) {
	// The tile shapes of AVX-512, so that every CPU tests their layout.
	wide := generic()
	wide.tiles = nil
	for _, rows := range []int{14, 8, 4, 2, 1} {
		wide.tiles = append(wide.tiles, tile{rows, PanelColumns, genericTile(rows, stepF32), genericTile(rows, stepBF16)})
	}
	kernels := []*Kernels{wide}
	for _, set := range isa.Supported() {
		k, err := New(set)
		if err != nil {
			t.Fatal(err)
		}
		kernels, wide.mover = append(kernels, k), k.mover
	}
	for name, c := range map[string]Conv{
		"several slices of channels": {Frames: 1, Height: 2, Width: 7, C: 261, N: 33, Scale: 1},
		"inner tiles":                {Frames: 2, Height: 2, Width: 41, C: 19, N: 3, Scale: 1},
		"full bands":                 {Frames: 1, Height: 2 * bandRows, Width: 15, C: 2, N: 17, Scale: 1},
		"a band from an odd row":     {Frames: 2, Height: bandRows + 2, Width: 16, C: 3, N: 2, Scale: 2},
	} {
		for _, c.Type = range []DType{F32, BF16} {
			want := fillConv(&c)
			for i, k := range kernels {
				c.Out = make([]byte, len(want))
				scratch := bytes.Repeat([]byte{0xff}, ConvScratchLen(c.C, i+1))
				if err := k.Convolve(pool(i+1), &c, scratch); err != nil {
					t.Fatal(err)
				}
				if !bytes.Equal(c.Out, want) {
					t.Errorf("%s, %v, %v with tiles of %d: %s", name, c.Type, k.ISA(), k.TileRows(), firstDifference(c.Out, want, c.Type))
				}
			}
		}
	}
}

func TestConvRejectsShortBuffers(t *testing.T) {
	c := Conv{Frames: 2, Height: 2, Width: 4, C: 3, N: 2, Scale: 2}
	c.Out = fillConv(&c)
	scratch := make([]byte, ConvScratchLen(c.C, 1))
	for name, buffer := range map[string]*[]byte{"x": &c.X, "w": &c.W, "bias": &c.Bias, "out": &c.Out, "scratch": &scratch} {
		whole := *buffer
		*buffer = whole[1:]
		if generic().Convolve(pool(1), &c, scratch) == nil {
			t.Errorf("a short %s is accepted", name)
		}
		*buffer = whole
	}
}

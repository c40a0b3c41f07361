// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package native

import (
	"math"

	"github.com/distorch/distorch/agent/engine/native/matmul"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// isConvKernel reports whether the weight is packed for matmul.Conv.
func (w *packedWeight) isConvKernel() bool { return w.panels && len(w.Shape) == 4 }

func (p *program) conv3x3(st *graph.Step) func(*frame) error {
	x, out := &p.segment.Values[st.In[0]], p.segment.Values[st.Out[0]].Shape
	s := x.Place.Strides
	shape := matmul.Conv{
		Type: p.dtype, Frames: int(out[0]), Height: int(out[1]), Width: int(out[2]), N: int(out[3]),
		C: int(x.Shape[3]), Scale: int(out[1] / x.Shape[1]), Strides: [3]int{int(s[0]), int(s[1]), int(s[2])},
	}
	p.needScratch(matmul.ConvScratchLen(shape.C, p.session.pool.Workers()))
	input, output, kernel := p.data(st.In[0]), p.data(st.Out[0]), p.weight(st.Weights[0])
	bias := func(*frame) []byte { return nil }
	if len(st.Weights) > 1 {
		bias = p.weight(st.Weights[1])
	}
	return func(f *frame) error {
		c := shape
		c.X, c.Out, c.W, c.Bias = input(f), output(f), kernel(f), bias(f)
		return f.engine.matmul.Convolve(f.pool, &c, f.scratch)
	}
}

func (p *program) packRGB(st *graph.Step) func(*frame) error {
	x, out := &p.segment.Values[st.In[0]], p.segment.Values[st.Out[0]].Shape
	height, width, patch, s := out[1], out[2], out[1]/x.Shape[1], x.Place.Strides
	input, output, isF32 := p.data(st.In[0]), p.data(st.Out[0]), p.isF32(st.In[0])
	return func(f *frame) error {
		f32, bf16, pixels := elements[float32](input(f)), elements[uint16](input(f)), elements[float32](output(f))
		level := func(i int64) float32 {
			if isF32 {
				return quantiseColour(f32[i])
			}
			return quantiseColour(tensor.F32FromBF16(bf16[i]))
		}
		f.pool.Do(int(out[0]*height), func(_, i int) {
			row := int64(i)
			at := row/height*s[0] + row%height/patch*s[1] + row%patch*patch
			for column := int64(0); column < width; column, at = column+patch, at+s[2] {
				for px := range patch {
					pixels[row*width+column+px] = level(at+px)*65536 + level(at+px+patch*patch)*256 + level(at+px+2*patch*patch)
				}
			}
		})
		return nil
	}
}

// quantiseColour converts an intensity from 0 to 1 into a whole number from 0 to 255. NaN becomes 0.
func quantiseColour(v float32) float32 {
	if v > 0 {
		return float32(math.RoundToEven(float64(min(v, 1) * 255)))
	}
	return 0
}

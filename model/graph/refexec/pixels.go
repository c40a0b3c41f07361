// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package refexec

import (
	"math"

	"github.com/distorch/distorch/model/tensor"
)

// conv3x3 unfolds the neighbours of each output pixel into a row (im2col), and multiplies it by the kernel.
func conv3x3(from, to tensor.Shape, x []float32, w [][]float32) (out []float64) {
	height, width, channels, scale := to[1], to[2], from[3], to[1]/from[1]
	row := make([]float32, channels*9)
	for pixel := range to[0] * height * width {
		clear(row)
		for i := range int64(len(row)) {
			frame, y, column := pixel/width/height, pixel/width%height+i/3%3-1, pixel%width+i%3-1
			if y >= 0 && y < height && column >= 0 && column < width {
				row[i] = x[((frame*from[1]+y/scale)*from[2]+column/scale)*channels+i/9]
			}
		}
		out = append(out, linear(row, int(to[3]), w)...)
	}
	return out
}

func packRGB(from, to tensor.Shape, x []float32) []float64 {
	p := to[1] / from[1]
	out := make([]float64, to[0]*to[1]*to[2])
	for i := range int64(len(out)) {
		row, column := i/to[2], i%to[2]
		for c := range int64(3) {
			out[i] *= 256
			if v := x[(row/p*from[2]+column/p)*from[3]+(c*p+row%p)*p+column%p]; v > 0 {
				out[i] += math.RoundToEven(float64(min(v, 1) * 255))
			}
		}
	}
	return out
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package statecodec

import "math"

// Kernels are the codec's loops over one row. They must be bit-identical to those of [Portable].
// The first slice gives the number of channels, which is a multiple of 64 and may be zero. The other
// slices may be longer. dst may be one of the sources.
type Kernels struct {
	// Add writes a + b, with the canonical quiet NaN for any NaN.
	Add func(dst, a, b []float32)
	// Subtract and SubtractBF16 write a − b.
	Subtract     func(dst, a, b []float32)
	SubtractBF16 func(dst []float32, a []uint16, b []float32)
	// Multiply writes a · b.
	Multiply func(dst, a, b []float32)
	// SquareDeviation replaces v by (v − mean)².
	SquareDeviation func(v, mean []float32)
	// Normalise replaces v by (v − mean) · inverse.
	Normalise func(v, mean, inverse []float32)
	// Denormalise replaces v by (v · gain) · scale + mean.
	Denormalise func(v, scale, mean []float32, gain float32)
	// SumGroup returns the pairwise sum of exactly 64 values, and may overwrite them.
	SumGroup func(v []float32) float32
	// Rotate replaces v by H(round(v · factor)).
	Rotate func(v []float32, factor float32)
	// Quantise writes the codes of v to planes. thresholds is a binary search tree with its root at 1.
	Quantise func(v []float32, planes []uint32, thresholds *Table, bits int)
	// Dequantise writes the levels of the codes in planes to v.
	Dequantise func(v []float32, planes []uint32, levels *Table, bits int)
}

// Portable returns the kernels in pure Go.
func Portable() *Kernels {
	return &Kernels{
		Add: add, Subtract: subtract, SubtractBF16: subtractBF16, Multiply: multiply,
		SquareDeviation: squareDeviation, Normalise: normalise, Denormalise: denormalise,
		SumGroup: sumGroup, Rotate: rotate, Quantise: quantise, Dequantise: dequantise,
	}
}

func add(dst, a, b []float32) {
	for i := range dst {
		sum := a[i] + b[i]
		if sum != sum {
			sum = math.Float32frombits(quietNaN)
		}
		dst[i] = sum
	}
}

func subtract(dst, a, b []float32) {
	for i := range dst {
		dst[i] = a[i] - b[i]
	}
}

func subtractBF16(dst []float32, a []uint16, b []float32) {
	for i := range dst {
		dst[i] = math.Float32frombits(uint32(a[i])<<16) - b[i]
	}
}

func multiply(dst, a, b []float32) {
	for i := range dst {
		dst[i] = a[i] * b[i]
	}
}

func squareDeviation(v, mean []float32) {
	for i := range v {
		deviation := v[i] - mean[i]
		v[i] = deviation * deviation
	}
}

func normalise(v, mean, inverse []float32) {
	for i := range v {
		v[i] = (v[i] - mean[i]) * inverse[i]
	}
}

func denormalise(v, scale, mean []float32, gain float32) {
	for i := range v {
		v[i] = float32(v[i]*gain*scale[i]) + mean[i] // the conversion prevents an FMA
	}
}

func sumGroup(v []float32) float32 {
	for half := groupSize / 2; half > 0; half /= 2 {
		for i := range half {
			v[i] += v[half+i]
		}
	}
	return v[0]
}

// rotate is a fast Walsh-Hadamard transform of radix 4.
func rotate(v []float32, factor float32) {
	for i := range v {
		v[i] = float32(math.RoundToEven(float64(v[i] * factor)))
	}
	for s := 1; s < groupSize; s *= 4 {
		for first := 0; first < len(v); first += 4 * s {
			for i := first; i < first+s; i++ {
				a, b, c, d := v[i]+v[i+s], v[i]-v[i+s], v[i+2*s]+v[i+3*s], v[i+2*s]-v[i+3*s]
				v[i], v[i+s], v[i+2*s], v[i+3*s] = a+c, b+d, a-c, b-d
			}
		}
	}
}

func quantise(v []float32, planes []uint32, thresholds *Table, bits int) {
	for ; len(v) > 0; v, planes = v[32:], planes[bits:] {
		var codes [32]uint32
		for depth := range bits {
			var plane uint32
			candidates := thresholds[1<<depth:]
			for j, z := range v[:32] {
				var bit uint32
				if candidates[codes[j]] < z {
					bit = 1
				}
				codes[j] = 2*codes[j] + bit
				plane |= bit << j
			}
			planes[bits-1-depth] = plane
		}
	}
}

func dequantise(v []float32, planes []uint32, levels *Table, bits int) {
	for ; len(v) > 0; v, planes = v[32:], planes[bits:] {
		for j := range 32 {
			var code uint32
			for b, plane := range planes[:bits] {
				code |= (plane >> j & 1) << b
			}
			v[j] = levels[code]
		}
	}
}

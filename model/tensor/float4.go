// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package tensor

import (
	"encoding/binary"
	"math"
)

// f4E2M1 has the values of F4's 16 codes, which consist of a sign, two exponent bits and one mantissa bit (OCP
// Microscaling Formats, E2M1).
var f4E2M1 = [16]float32{
	0, 0.5, 1, 1.5, 2, 3, 4, 6,
	float32(math.Copysign(0, -1)), -0.5, -1, -1.5, -2, -3, -4, -6,
}

// f8E8M0Scale returns 2^(e-127), except that an e of 0 gives 0.
func f8E8M0Scale(e byte) float32 {
	if e == 0 {
		return 0
	}
	return f8E8M0.f32[e]
}

// expandMXFP4 reads a scale in E8M0, and 16 bytes of E2M1 codes that are ordered as in Q4_0. Like ggml, it
// multiplies half the scale by twice the value, so that the scale 255 is a number too. The result is exact.
func expandMXFP4(dst []float32, src []byte) {
	half := math.Float32frombits(0x00200000 << src[0]) // 2^-128 and 2^-127 are denormal
	if src[0] > 1 {
		half = math.Float32frombits(uint32(src[0]-1) << 23)
	}
	out, q := (*[32]float32)(dst), (*[16]byte)(src[1:])
	for i, b := range q {
		out[i] = half * (2 * f4E2M1[b&15])
		out[i+16] = half * (2 * f4E2M1[b>>4])
	}
}

// expandF8MX32 reads a scale in E8M0, and 32 codes in F8_E4M3. The result is exact.
func expandF8MX32(dst []float32, src []byte) {
	scale := f8E8M0Scale(src[0])
	out, q := (*[32]float32)(dst), (*[32]byte)(src[1:])
	for i, b := range q {
		out[i] = scale * f8E4M3.f32[b]
	}
}

// expandF4NV64 reads a scale in f32, four scales in F8_E4M3 for 16 elements each, and 32 bytes of E2M1 codes with
// the even element in the high nibble. The product of a code and its small scale is exact. The product with the
// f32 scale is rounded once.
func expandF4NV64(dst []float32, src []byte) {
	scale := math.Float32frombits(binary.LittleEndian.Uint32(src))
	for g := range 4 {
		small := f8E4M3.f32[src[4+g]]
		out, q := (*[16]float32)(dst[16*g:]), (*[8]byte)(src[8+8*g:])
		for i, b := range q {
			out[2*i] = float32(f4E2M1[b>>4]*small) * scale
			out[2*i+1] = float32(f4E2M1[b&15]*small) * scale
		}
	}
}

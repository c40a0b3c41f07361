// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package tensor

import (
	"encoding/binary"
	"math"
)

// An int8 block has the float32 scale of its row, followed by the codes. Before an I8_H block was quantised, its
// row was multiplied by the orthogonal Hadamard matrix H of the block's size G. H is A⊗A⊗…/√G, where A has the
// rows (+ + + -), (+ + - +), (+ - + +) and (- + + +). H is its own inverse, so the block's values are
// scale·(codes·H).

// MaxRotation is the size of the largest Hadamard matrix whose sums of int8 codes are exact in float32.
const MaxRotation = 1 << 16

// DequantiseInt8 dequantises the codes of a row that was rotated in groups of group elements. group is a power of 4 up
// to MaxRotation, or 1 for no rotation. It must divide len(dst), which must equal len(codes).
//
// Sums of codes are exact and √group is a power of two, so only the product with scale rounds.
func DequantiseInt8(dst []float32, codes []byte, scale float32, group int) {
	for i, b := range codes {
		dst[i] = float32(int8(b))
	}
	root := float32(1) // 1/√group
	for stride := 1; stride < group; stride *= 4 {
		for at := 0; at < len(dst); at += 4 * stride {
			a, b, c, d := dst[at:][:stride], dst[at+stride:][:stride], dst[at+2*stride:][:stride], dst[at+3*stride:][:stride]
			for i, w := range a {
				x, y, z := b[i], c[i], d[i]
				a[i], b[i], c[i], d[i] = w+x+y-z, w+x-y+z, w-x+y+z, x+y+z-w
			}
		}
		root /= 2
	}
	for i, x := range dst {
		dst[i] = scale * float32(x*root)
	}
}

// expandI8 reads a scale in f32, and len(dst) int8 codes that were rotated in groups of group.
func expandI8(dst []float32, src []byte, group int) {
	DequantiseInt8(dst, src[4:4+len(dst)], math.Float32frombits(binary.LittleEndian.Uint32(src)), group)
}

// Int8 reports whether a weight stored as d can be multiplied as int8 codes. group is the size of the Hadamard
// matrix that rotated its rows, or 1 for no rotation.
func (d DType) Int8() (group int, ok bool) {
	switch d.Int8Blocks() {
	case I8B64:
		return 1, true
	case I8H16, I8H64, I8H256:
		group, _ = d.Block()
		return group, true
	}
	return 0, false
}

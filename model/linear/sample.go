// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package linear

import (
	"encoding/binary"
	"math"
	"math/rand/v2"

	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/quantised"
	"github.com/distorch/distorch/model/tensor"
)

// Matrix is a quantised matrix as a checkpoint presents it.
type Matrix struct {
	Weight
	Scale, InputScale float32 // as in engine.Weight
	Bytes             []byte
}

// Sample returns a random matrix for the kernel of a role, or an empty one if the role multiplies no
// layers. The number of columns must be a multiple of 256. See SampleOf for its values.
func Sample(role kernels.Role, rows, columns int64) Matrix {
	d, ok := map[kernels.Role]tensor.DType{
		kernels.Int8: tensor.I8H256, kernels.FP8: tensor.F8E4M3, kernels.MXFP8: tensor.F8MX32, kernels.NVFP4: tensor.F4NV64,
	}[role]
	if !ok {
		return Matrix{}
	}
	return SampleOf(d, rows, columns)
}

// SampleOf returns a random matrix in a dtype that a kernel multiplies. Narrow codes are widened to int8.
// Its values are about 1/sqrt(columns), and its input scale suits inputs of up to 8 in magnitude. Equal
// arguments give equal bytes.
func SampleOf(d tensor.DType, rows, columns int64) Matrix {
	d = d.Int8Blocks()
	m := Matrix{Weight: Weight{d, quantised.InCodes}, Bytes: make([]byte, rows*d.RowBytes(columns))}
	random := rand.NewChaCha8([32]byte{})
	_, _ = random.Read(m.Bytes) // It never fails.
	unit := 1 / math.Sqrt(float64(columns))
	_, blockBytes := d.Block()
	eachBlock := func(change func(block []byte, row int)) {
		rowBytes := int(d.RowBytes(columns))
		for at := 0; at < len(m.Bytes); at += blockBytes {
			change(m.Bytes[at:at+blockBytes], at/rowBytes)
		}
	}
	putScale := func(block []byte, scale float64) {
		binary.LittleEndian.PutUint32(block, math.Float32bits(float32(scale)))
	}
	switch d { // The remaining dtypes are int8 codes.
	case tensor.F8E4M3:
		m.Scale, m.InputScale = float32(0.6*unit), 8.0/448
		limitFP8(m.Bytes)
	case tensor.F8MX32:
		exponent := byte(127 + math.Floor(math.Log2(unit)))
		eachBlock(func(block []byte, _ int) {
			block[0] = exponent - block[0]&1
			limitFP8(block[1:])
		})
	case tensor.F4NV64:
		m.InputScale = 8.0 / (448 * 6)
		eachBlock(func(block []byte, _ int) {
			putScale(block, 0.3*unit)
			for i := 4; i < 8; i++ {
				block[i] = 0x30 | block[i]&0x0f // 0.5 to 1.875
			}
		})
	default:
		eachBlock(func(block []byte, row int) { putScale(block, unit/74*(0.7+float64(row%7)/10)) })
	}
	return m
}

// limitFP8 turns random bytes into F8_E4M3 codes with magnitudes from 0.25 to 3.75.
func limitFP8(codes []byte) {
	for i, c := range codes {
		codes[i] = c&0x9f + 0x28
	}
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package statekernels

import (
	"github.com/distorch/distorch/agent/engine/native/isa"
	"github.com/distorch/distorch/internal/kernels/statecodec"
)

// Select returns the kernels for an instruction set that this CPU supports. AVX-512 uses those of AVX2.
func Select(set isa.ISA) *statecodec.Kernels {
	if set == isa.Generic {
		return statecodec.Portable()
	}
	return &statecodec.Kernels{
		Add: addAVX2, Subtract: subtractAVX2, SubtractBF16: subtractBF16AVX2, Multiply: multiplyAVX2,
		SquareDeviation: squareDeviationAVX2, Normalise: normaliseAVX2, Denormalise: denormaliseAVX2,
		SumGroup: sumGroupAVX2, Rotate: rotateAVX2, Quantise: quantiseAVX2, Dequantise: dequantiseAVX2,
	}
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	. "github.com/mmcloughlin/avo/build"
	. "github.com/mmcloughlin/avo/operand"
	"github.com/mmcloughlin/avo/reg"
)

const groupVectors = 64 / lanes

// swapLanes returns a vector whose lane i is lane i xor distance of x.
func swapLanes(x reg.VecVirtual, distance int) reg.VecVirtual {
	swapped := YMM()
	switch distance {
	case 1:
		VPERMILPS(U8(0xB1), x, swapped)
	case 2:
		VPERMILPS(U8(0x4E), x, swapped)
	case 4:
		VPERM2F128(U8(1), x, x, swapped)
	}
	return swapped
}

func emitSumGroup() {
	declare("sumGroup", "func(v []float32) float32")
	v := loadFloats("v")
	var x [groupVectors]reg.VecVirtual
	for i := range x {
		x[i] = loadVector(v.at(i))
	}
	for half := groupVectors / 2; half > 0; half /= 2 {
		for i := range half {
			VADDPS(x[half+i], x[i], x[i])
		}
	}
	for half := lanes / 2; half > 0; half /= 2 {
		VADDPS(swapLanes(x[0], half), x[0], x[0])
	}
	VZEROUPPER()
	Store(x[0].AsX(), ReturnIndex(0))
	RET()
}

// emitRotate emits a fast Walsh-Hadamard transform, with three stages within each vector and three
// between the vectors.
func emitRotate() {
	const stages, nearestEven = 3, U8(8)
	// Vector s has the sign bit in the lanes whose number has bit s.
	signs := defineConstant("butterflySigns", stages*lanes, func(i int) uint32 { return uint32(i%lanes) >> (i / lanes) << 31 })
	declare("rotate", "func(v []float32, factor float32)")
	v, factor := loadFloats("v"), broadcastParam("factor")
	emitLoop("loop", "v", groupVectors, func() {
		var x [groupVectors]reg.VecVirtual
		for i := range x {
			x[i] = YMM()
			VMULPS(v.at(i), factor, x[i])
			VROUNDPS(nearestEven, x[i], x[i])
		}
		for stage := range stages {
			for i := range x {
				swapped := swapLanes(x[i], 1<<stage)
				VXORPS(signs.Offset(4*lanes*stage), x[i], x[i])
				VADDPS(swapped, x[i], x[i])
			}
		}
		for distance := 1; distance < groupVectors; distance *= 2 {
			for i := range x {
				if i&distance == 0 {
					difference := YMM()
					VSUBPS(x[i+distance], x[i], difference)
					VADDPS(x[i+distance], x[i], x[i])
					x[i+distance] = difference
				}
			}
		}
		for i := range x {
			VMOVUPS(x[i], v.at(i))
		}
	}, v)
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"fmt"

	. "github.com/mmcloughlin/avo/build"
	. "github.com/mmcloughlin/avo/operand"
	"github.com/mmcloughlin/avo/reg"
)

const (
	minBits, maxBits = 2, 6
	planeVectors     = 32 / lanes // per word of a bit plane
)

// emitPlaneKernel emits a kernel with one loop for each number of bits. body handles vector i of 32
// channels, and code starts as zero.
func emitPlaneKernel(name string, body func(bits, i int, code reg.VecVirtual, v, planes, table Mem)) {
	declare(name, "func(v []float32, planes []uint32, table *[64]float32, bits int)")
	v, table, wanted := loadFloats("v"), Mem{Base: Load(Param("table"), GP64())}, Load(Param("bits"), GP64())
	for bits := minBits; bits <= maxBits; bits++ {
		label := fmt.Sprint("bits", bits)
		CMPQ(wanted, U8(bits))
		JNE(LabelRef("not_" + label))
		planes := loadCursor("planes", bits)
		emitLoop(label, "v", planeVectors, func() {
			for i := range planeVectors {
				code := YMM()
				VPXOR(code, code, code)
				body(bits, i, code, v.at(i), planes.at(0), table)
			}
		}, v, planes)
		Label("not_" + label)
	}
	RET()
}

// lookUp returns table[index] for a table of 2^bits entries. It uses permutations, because gathers
// are slow on many CPUs.
func lookUp(table Mem, bits int, index reg.VecVirtual) reg.VecVirtual {
	out := YMM()
	if 1<<bits <= lanes {
		VPERMPS(table, index, out)
		return out
	}
	low, high := lookUp(table, bits-1, index), lookUp(table.Offset(4<<(bits-1)), bits-1, index)
	VPSLLD(U8(32-bits), index, out)
	VBLENDVPS(out, high, low, out)
	return out
}

// appendBit doubles code, and adds 1 in the lanes where mask is all ones.
func appendBit(code, mask reg.VecVirtual) {
	VPADDD(code, code, code)
	VPSUBD(mask, code, code)
}

// emitQuantise emits a binary search, in which each comparison gives one byte of a bit plane.
func emitQuantise() {
	emitPlaneKernel("quantise", func(bits, i int, code reg.VecVirtual, v, planes, thresholds Mem) {
		for depth := range bits {
			mask, packed := YMM(), GP32()
			VCMPPS(less, v, lookUp(thresholds.Offset(4<<depth), depth, code), mask)
			VMOVMSKPS(mask, packed)
			MOVB(packed.As8(), planes.Offset(4*(bits-1-depth)+i))
			if depth < bits-1 {
				appendBit(code, mask)
			}
		}
	})
}

func emitDequantise() {
	channelBits := defineConstant("channelBits", 32, func(i int) uint32 { return 1 << i })
	emitPlaneKernel("dequantise", func(bits, i int, code reg.VecVirtual, v, planes, levels Mem) {
		own := loadVector(channelBits.Offset(4 * lanes * i))
		for b := bits - 1; b >= 0; b-- {
			mask := YMM()
			VPBROADCASTD(planes.Offset(4*b), mask)
			VPAND(own, mask, mask)
			VPCMPEQD(own, mask, mask)
			appendBit(code, mask)
		}
		VMOVUPS(lookUp(levels, bits, code), v)
	})
}

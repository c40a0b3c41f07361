// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	. "github.com/mmcloughlin/avo/build"
	. "github.com/mmcloughlin/avo/operand"
	"github.com/mmcloughlin/avo/reg"
)

// Predicates of VCMPPS.
const (
	less      = U8(1)
	unordered = U8(3)
)

// emitMap emits a loop that stores each computed vector at the first cursor, which is that of param.
func emitMap(param string, compute func(x reg.VecVirtual, i int), cursors ...cursor) {
	const unroll = 4
	emitLoop("loop", param, unroll, func() {
		for i := range unroll {
			x := YMM()
			compute(x, i)
			VMOVUPS(x, cursors[0].at(i))
		}
	}, cursors...)
}

func emitBinary(name string, op func(...Op)) {
	declare(name, "func(dst, a, b []float32)")
	dst, a, b := loadFloats("dst"), loadFloats("a"), loadFloats("b")
	emitMap("dst", func(x reg.VecVirtual, i int) { op(b.at(i), loadVector(a.at(i)), x) }, dst, a, b)
}

func emitElementwise() {
	quietNaN := defineConstant("quietNaN", lanes, func(int) uint32 { return 0x7FC00000 })
	emitBinary("add", func(operands ...Op) {
		VADDPS(operands...)
		sum, isNaN := operands[2], YMM()
		VCMPPS(unordered, sum, sum, isNaN)
		VBLENDVPS(isNaN, quietNaN, sum, sum)
	})
	emitBinary("subtract", VSUBPS)
	emitBinary("multiply", VMULPS)

	declare("subtractBF16", "func(dst []float32, a []uint16, b []float32)")
	dst, a, b := loadFloats("dst"), loadCursor("a", 2*lanes), loadFloats("b")
	emitMap("dst", func(x reg.VecVirtual, i int) {
		VPMOVZXWD(a.at(i), x)
		VPSLLD(U8(16), x, x)
		VSUBPS(b.at(i), x, x)
	}, dst, a, b)

	declare("squareDeviation", "func(v, mean []float32)")
	v, mean := loadFloats("v"), loadFloats("mean")
	emitMap("v", func(x reg.VecVirtual, i int) {
		VSUBPS(mean.at(i), loadVector(v.at(i)), x)
		VMULPS(x, x, x)
	}, v, mean)

	declare("normalise", "func(v, mean, inverse []float32)")
	v, mean, inverse := loadFloats("v"), loadFloats("mean"), loadFloats("inverse")
	emitMap("v", func(x reg.VecVirtual, i int) {
		VSUBPS(mean.at(i), loadVector(v.at(i)), x)
		VMULPS(inverse.at(i), x, x)
	}, v, mean, inverse)

	declare("denormalise", "func(v, scale, mean []float32, gain float32)")
	v, scale, mean, gain := loadFloats("v"), loadFloats("scale"), loadFloats("mean"), broadcastParam("gain")
	emitMap("v", func(x reg.VecVirtual, i int) {
		VMULPS(v.at(i), gain, x)
		VMULPS(scale.at(i), x, x)
		VADDPS(mean.at(i), x, x)
	}, v, scale, mean)
}

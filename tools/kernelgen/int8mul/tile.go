// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"fmt"

	. "github.com/mmcloughlin/avo/build"
	"github.com/mmcloughlin/avo/ir"
	. "github.com/mmcloughlin/avo/operand"
	"github.com/mmcloughlin/avo/reg"
)

const (
	// panel is the number of columns of a packed panel, stepBytes a step of it: four
	// codes of each column.
	panel     = 32
	stepBytes = 4 * panel
	// vecs are the vectors of a row of a tile.
	vecs = 2
)

const tileSignature = "func(steps int, a *byte, lda int, b *byte, c *int32, resume int)"

var (
	ymm = []reg.VecPhysical{
		reg.Y0, reg.Y1, reg.Y2, reg.Y3, reg.Y4, reg.Y5, reg.Y6, reg.Y7,
		reg.Y8, reg.Y9, reg.Y10, reg.Y11, reg.Y12, reg.Y13, reg.Y14, reg.Y15,
	}
	zmm = []reg.VecPhysical{
		reg.Z0, reg.Z1, reg.Z2, reg.Z3, reg.Z4, reg.Z5, reg.Z6, reg.Z7,
		reg.Z8, reg.Z9, reg.Z10, reg.Z11, reg.Z12, reg.Z13, reg.Z14, reg.Z15,
		reg.Z16, reg.Z17, reg.Z18, reg.Z19, reg.Z20, reg.Z21, reg.Z22, reg.Z23,
		reg.Z24, reg.Z25, reg.Z26, reg.Z27, reg.Z28, reg.Z29, reg.Z30, reg.Z31,
	}
)

func mem(base reg.Register, disp int) Mem { return Mem{Base: base, Disp: disp} }

// rowsOf gives the address of each row's codes: pointers for every third row,
// the stride as an index for the two after it.
func rowsOf(a, lda reg.Register, rows int) (at func(row int) Mem, advance func(n int)) {
	pointers := []reg.Register{a, reg.R10, reg.R11, reg.R12}[:(rows+2)/3]
	for i := 1; i < len(pointers); i++ {
		LEAQ(Mem{Base: pointers[i-1], Index: lda, Scale: 2}, pointers[i])
		ADDQ(lda, pointers[i])
	}
	at = func(row int) Mem {
		m := Mem{Base: pointers[row/3]}
		if row%3 > 0 {
			m.Index, m.Scale = lda, uint8(row%3)
		}
		return m
	}
	return at, func(n int) {
		for _, p := range pointers {
			ADDQ(Imm(uint64(n)), p)
		}
	}
}

// sums loads or clears the accumulators, or stores them.
func sums(c reg.Register, acc []reg.VecPhysical, width int, store bool) {
	for i, v := range acc {
		m := mem(c, i/vecs*stepBytes+i%vecs*width)
		if store {
			VMOVUPS(v, m)
		} else {
			VMOVUPS(m, v)
		}
	}
}

// alignLoop puts what follows at the start of a line of the decoded cache.
func alignLoop() {
	Instruction(&ir.Instruction{Opcode: "PCALIGN", Operands: []Op{Imm(64)}})
}

// tile emits the frame of a tile kernel: it clears or loads the sums acc, which have width bytes each,
// loops over the steps, and stores the sums. step emits one step, which reads rowBytes of each row.
func tile(name, doc string, acc []reg.VecPhysical, width int, zero func(Op), rowBytes int, step func(row func(int) Mem, b reg.Register)) {
	TEXT(name, NOSPLIT, tileSignature)
	Pragma("noescape")
	Doc(name + doc)
	steps := Load(Param("steps"), reg.RCX)
	a := Load(Param("a"), reg.RSI)
	lda := Load(Param("lda"), reg.R8)
	b := Load(Param("b"), reg.RDI)
	c := Load(Param("c"), reg.RDX)
	resume := Load(Param("resume"), reg.R9)
	row, advance := rowsOf(a, lda, len(acc)/vecs)
	for _, r := range acc {
		zero(r)
	}
	TESTQ(resume, resume)
	JZ(LabelRef("loop"))
	sums(c, acc, width, false)
	alignLoop()
	Label("loop")
	step(row, b)
	advance(rowBytes)
	ADDQ(Imm(stepBytes), b)
	DECQ(steps)
	JNZ(LabelRef("loop"))
	sums(c, acc, width, true)
	VZEROUPPER()
	RET()
}

// tilePairs emits a tile of rows×16 sums of AVX2, by Winograd's inner product
// (IEEE Transactions on Computers C-17, 1968): with x and w in pairs,
// (x0+w1)·(x1+w0) is x0·w0 + x1·w1 and two products that depend on one factor
// alone, which the caller takes off. One VPMADDWD multiplies 32 codes so.
func tilePairs(rows int) {
	name := fmt.Sprintf("tilePairsAVX2x%d", rows)
	acc := ymm[:rows*vecs]
	odd, even := ymm[8:10], ymm[10:12] // of the weights
	first, second, u, v := ymm[12], ymm[13], ymm[14], ymm[15]
	doc := fmt.Sprintf(" extends %d rows of 16 sums of a widened panel by steps of four codes.", rows)
	tile(name, doc, acc, 32, func(r Op) { VPXOR(r, r, r) }, 8, func(row func(int) Mem, b reg.Register) {
		for j := range vecs {
			VMOVDQU(mem(b, 64*j), odd[j])
			VMOVDQU(mem(b, 64*j+32), even[j])
		}
		for i := range rows {
			m := row(i)
			VPBROADCASTD(m, first)
			m.Disp += 4
			VPBROADCASTD(m, second)
			for j := range vecs {
				VPADDW(odd[j], first, u)
				VPADDW(even[j], second, v)
				VPMADDWD(u, v, u)
				VPADDD(u, acc[i*vecs+j], acc[i*vecs+j])
			}
		}
	})
}

// tileDot emits a tile of rows×32 sums with VPDPBUSD: the left factor's codes
// are 128 too high, which the caller takes off.
func tileDot(rows int) {
	name := fmt.Sprintf("tileDotVNNIx%d", rows)
	acc := zmm[:rows*vecs]
	right, left := zmm[rows*vecs:rows*vecs+2], zmm[rows*vecs+2:]
	doc := fmt.Sprintf(" extends %d rows of 32 sums of a panel by steps of four codes.", rows)
	tile(name, doc, acc, 64, func(r Op) { VPXORD(r, r, r) }, 4, func(row func(int) Mem, b reg.Register) {
		if rows < 12 { // few rows: the weights come from memory
			PREFETCHT0(mem(b, 2048))
			PREFETCHT0(mem(b, 2048+64))
		}
		for j := range vecs {
			VMOVDQU32(mem(b, 64*j), right[j])
		}
		for i := range rows {
			l := left[i%len(left)]
			VPBROADCASTD(row(i), l)
			for j := range vecs {
				VPDPBUSD(right[j], l, acc[i*vecs+j])
			}
		}
	})
}

// widen emits the making of a widened half panel for tilePairs: for each step
// and 8 columns the odd codes as int16 pairs, then the even ones.
func widen() {
	TEXT("widenAVX2", NOSPLIT, "func(steps int, src, dst *byte, ahead int)")
	Pragma("noescape")
	Doc("widenAVX2 makes 16 columns of steps of a panel int16: for 8 columns at a time the odd codes, then the even ones. What lies ahead bytes after the source is asked for.")
	steps := Load(Param("steps"), reg.RCX)
	src := Load(Param("src"), reg.RSI)
	dst := Load(Param("dst"), reg.RDI)
	ahead := Load(Param("ahead"), reg.R8)
	Label("loop")
	PREFETCHT1(Mem{Base: src, Index: ahead, Scale: 1})
	for j := range 2 {
		VMOVDQU(mem(src, 32*j), reg.Y0)
		VPSRAW(U8(8), reg.Y0, reg.Y1)
		VPSLLW(U8(8), reg.Y0, reg.Y0)
		VPSRAW(U8(8), reg.Y0, reg.Y0)
		VMOVDQU(reg.Y1, mem(dst, 64*j))
		VMOVDQU(reg.Y0, mem(dst, 64*j+32))
	}
	ADDQ(Imm(stepBytes), src)
	ADDQ(Imm(stepBytes), dst)
	DECQ(steps)
	JNZ(LabelRef("loop"))
	VZEROUPPER()
	RET()
}

// excess emits, for the columns of a panel, what tiles add beside the sums:
// 128 times the codes' sum, then the sum of the products of neighbours.
func excess() {
	TEXT("excessAVX2", NOSPLIT, "func(steps int, panel *byte, dst *int32)")
	Pragma("noescape")
	Doc("excessAVX2 writes 128 times the sum of each column's codes, then the sums of the products of neighbours, 0·1 + 2·3.")
	steps := Load(Param("steps"), reg.RCX)
	src := Load(Param("panel"), reg.RSI)
	dst := Load(Param("dst"), reg.RDI)
	sums, products := ymm[:4], ymm[4:8]
	ones := ymm[15]
	for _, r := range ymm[:8] {
		VPXOR(r, r, r)
	}
	broadcast(0x00010001, ones, reg.X15)
	Label("loop")
	for j := range 4 {
		odd, even := ymm[8], ymm[9]
		VMOVDQU(mem(src, 32*j), even)
		VPSRAW(U8(8), even, odd)
		VPSLLW(U8(8), even, even)
		VPSRAW(U8(8), even, even)
		VPMADDWD(odd, even, ymm[10])
		VPADDD(ymm[10], products[j], products[j])
		VPADDW(odd, even, even)
		VPMADDWD(ones, even, even)
		VPADDD(even, sums[j], sums[j])
	}
	ADDQ(Imm(stepBytes), src)
	DECQ(steps)
	JNZ(LabelRef("loop"))
	for j := range 4 {
		VPSLLD(U8(7), sums[j], sums[j])
		VMOVDQU(sums[j], mem(dst, 32*j))
		VMOVDQU(products[j], mem(dst, stepBytes+32*j))
	}
	VZEROUPPER()
	RET()
}

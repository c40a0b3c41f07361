// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Command statekernels writes the AVX2 assembly of agent/engine/native/internal/statekernels with avo.
// `go generate` runs it there. The type Kernels of internal/kernels/statecodec specifies each kernel.
// This command must not import the module that it generates for.
package main

import (
	"flag"

	. "github.com/mmcloughlin/avo/build"
	. "github.com/mmcloughlin/avo/operand"
	"github.com/mmcloughlin/avo/reg"
)

const lanes = 8 // f32 values in a vector

func main() {
	flag.Parse()
	ConstraintExpr("amd64")
	emitElementwise()
	emitSumGroup()
	emitRotate()
	emitQuantise()
	emitDequantise()
	Generate()
}

func declare(name, signature string) {
	TEXT(name+"AVX2", NOSPLIT, signature)
	Pragma("noescape")
}

// cursor is a pointer into a slice that a loop advances.
type cursor struct {
	base reg.Register
	step int // bytes per 8 channels
}

func loadCursor(param string, step int) cursor {
	return cursor{Load(Param(param).Base(), GP64()), step}
}

func loadFloats(param string) cursor { return loadCursor(param, 4*lanes) }

// at returns the address of vector i after the cursor.
func (c cursor) at(i int) Mem { return Mem{Base: c.base, Disp: i * c.step} }

func loadVector(m Mem) reg.VecVirtual {
	v := YMM()
	VMOVUPS(m, v)
	return v
}

func broadcastParam(name string) reg.VecVirtual {
	param, err := Param(name).Resolve()
	if err != nil {
		panic(err)
	}
	v := YMM()
	VBROADCASTSS(param.Addr, v)
	return v
}

// defineConstant returns the address of n read-only words.
func defineConstant(name string, n int, word func(i int) uint32) Mem {
	m := GLOBL(name, RODATA|NOPTR)
	for i := range n {
		DATA(4*i, U32(word(i)))
	}
	return m
}

// emitLoop emits a loop over the slice param, and then the kernel's return. body handles the given
// number of vectors.
func emitLoop(label, param string, vectors int, body func(), cursors ...cursor) {
	left := Load(Param(param).Len(), GP64())
	JMP(LabelRef(label + "_test"))
	Label(label)
	body()
	for _, c := range cursors {
		ADDQ(U32(vectors*c.step), c.base)
	}
	Label(label + "_test")
	SUBQ(U32(vectors*lanes), left)
	JGE(LabelRef(label))
	VZEROUPPER()
	RET()
}

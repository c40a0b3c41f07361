// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package peak

import "github.com/distorch/distorch/agent/engine/native/isa"

// fma256 and fma512 make 12 independent chains one multiply-add longer in each
// round.

//go:noescape
func fma256(rounds int)

//go:noescape
func fma512(rounds int)

//go:noescape
func cpuid(leaf uint32) (eax, ebx uint32)

// Halves says whether the CPU runs 256-bit instructions as two of 128: its
// vendor tells by a leaf that others have not (AMD64 Architecture Programmer's
// Manual, CPUID 8000_001A, FP256).
func Halves() bool {
	const vendor, wide = 0x68747541, 1 << 2 // "Auth"enticAMD
	if _, name := cpuid(0); name != vendor {
		return false
	}
	if last, _ := cpuid(0x80000000); last < 0x8000001A {
		return true
	}
	datapath, _ := cpuid(0x8000001A)
	return datapath&wide == 0
}

func loopOf(set isa.ISA) (loop, bool) {
	switch set {
	case isa.AVX2:
		return loop{fma256, 12 * 8 * 2}, true
	case isa.AVX512, isa.AVX512BF16:
		return loop{fma512, 12 * 16 * 2}, true
	default:
		return loop{}, false
	}
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build chaosclock

#include "textflag.h"

// The runtime calls this as C code in place of the kernel's clock_gettime: the
// clock in DI (0 is the wall clock), where the time goes in SI. SP is aligned to
// 16 before the call, so it is after taking 24.
TEXT ·shifted(SB), NOSPLIT|NOFRAME, $0-0
	SUBQ $24, SP
	MOVQ DI, 0(SP)
	MOVQ SI, 8(SP)
	MOVQ ·kernel(SB), AX
	CALL AX
	MOVQ 0(SP), DI
	MOVQ 8(SP), SI
	TESTL DI, DI
	JNE  done
	MOVQ ·Seconds(SB), CX
	ADDQ CX, 0(SI)

done:
	ADDQ $24, SP
	RET

// func address() uintptr
TEXT ·address(SB), NOSPLIT, $0-8
	LEAQ ·shifted(SB), AX
	MOVQ AX, ret+0(FP)
	RET

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package int8mul multiplies activations by weights of int8 codes as integers:
// the rule of the numerics classes with +i8, with bit-identical output on every
// instruction set, for any number of threads and any partition of rows or columns.
//
// The rule, per row x of float32 (bf16 is widened):
//   - r is x, for rotated weights in each group of G values times the Hadamard
//     matrix: for strides 1, 4, 16, … below G the values a, b, c, d at i, i+s,
//     i+2s, i+3s become ½(a+b+c-d), ½(a+b-c+d), ½(a-b+c+d), ½(-a+b+c+d), sums
//     from left to right, every operation rounded;
//   - s = max(max|r| · (1/127), 1e-30) and q = r/s, rounded to the nearest
//     integer, ties to even;
//   - a = Σ q·code, an exact int32, and the output is (a·s)·w + bias with w the
//     scale of the weight's row: a as float32 and each of the three operations
//     rounded; a NaN becomes the canonical one; a bf16 output is rounded once;
//   - a row whose largest |r| is not finite gives NaN.
//
// Weights are packed by Pack into panels of PanelColumns outputs, whose bytes are
// the same on every instruction set. The caller owns threads (matmul.Par) and
// scratch memory.
//
// Imported by agent/engine/native. It must import nothing of distorch but the
// kernel packages beside it and model/tensor.
package int8mul

//go:generate go -C ../../../../tools run ./kernelgen/int8mul -pkg int8mul -out ../agent/engine/native/int8mul/kernels_amd64.s -stubs ../agent/engine/native/int8mul/stubs_amd64.go

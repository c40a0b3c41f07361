// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package native is the CPU engine, written in Go and assembly. Its numerics class is native/1:
// the output is bit-identical for every instruction set and any number of threads. The sections below
// and docs/design/engines.md specify its arithmetic. A change to any rule creates a new class.
//
// The agent, the verify command and the benchmarks import this package. It must not import the
// wire types, the store, the transport or placement. A Session owns its worker goroutines, its
// compute queue and all its memory. Close joins and frees them.
//
// # Conventions
//
// All rounding is to nearest, with ties to even. *FMA* is a multiply-add that rounds once. x·y + z written as two
// operations rounds twice, the product first. f32 is IEEE binary32, and bf16 is its upper half.
//
// A stored NaN is always the canonical quiet NaN, 0x7fc00000 or 0x7fc0. Infinities and signed zeros follow IEEE.
// Denormals are flushed only in the bf16 chains of linear layers and attention.
//
// Every value in a graph has either the type f32 or the compute dtype. An operation computes in f32 and rounds its
// result once, to the type of its output. There is no other rounding. The tensors that could cross a stage
// boundary are rounded to the compute dtype after every block, whether or not a boundary is there. The head
// computes the modulation vector once, and it travels with the forward.
//
// In FLUX.1, the timestep stays in f32 until after its embedding. All other inputs are first rounded to the
// compute dtype, as in ComfyUI. Guidance is rounded before it is multiplied by 1000, so 3.5 becomes 3504 in bf16.
// The prediction is returned in f32.
//
// # Linear layers
//
// Each output out[m,n] = Σₖ x[m,k]·w[n,k] + b[n] is one chain: a sequential sum over ascending k that starts from
// +0.
//
//   - In f32, each step is s = FMA(x[k], w[k], s). Denormals are kept.
//   - In bf16, k is taken in pairs (2p, 2p+1). The odd element of each pair comes first, then the even one, each
//     as one FMA into an f32 sum. An odd length is padded with a zero. Denormal inputs and sums are read as zeros
//     of the same sign, and a tiny result is flushed to a zero of the same sign.
//   - Tiny is decided after rounding, as on x86. The exact result is rounded to 24 bits with an unbounded
//     exponent, and flushed if that is below 2⁻¹²⁶. An exact value slightly below 2⁻¹²⁶ can therefore give 2⁻¹²⁶.
//
// The bf16 rule is that of the VDPBF16PS instruction. The AVX-512 and AVX2 kernels reproduce it with two FMAs
// under flush-to-zero and denormals-are-zero. The pure Go kernel uses exact arithmetic.
//
// The bias is then added once in f32, a NaN becomes canonical, and a bf16 output is rounded once.
//
// A sum is never split over k. A later slice of k resumes the chain by loading C into the accumulators, and there
// is no C += acc. Tiles, panels, cache blocks and threads divide only rows and columns.
//
// # Convolutions
//
// Each output of conv3x3 is one chain by the linear rule. It runs over the kernel's columns, within a column over its
// rows, and within a row over the channels. Padding takes part as +0. In bf16, an odd number of channels is padded
// with a zero at each of the nine positions.
//
// # LoRA
//
//   - low_rank is a linear layer whose sums are multiplied once by their strengths in f32, before they are
//     rounded.
//   - low_rank_add is a chain over the ranks by the linear rule, starting from +0. y is added to it once in f32,
//     and the result is rounded once.
//   - If all strengths are zero, both operations are skipped and y is unchanged.
//   - A norm's difference is a low_rank of the unscaled norm, with the difference on a diagonal.
//   - LoKr's factors are a low_rank within pieces of x and a linear layer across the pieces. DoRA's difference is
//     a full-size low_rank. Both are rounded once more and then added to y.
//   - A merged weight is w + s·d, with d = Σ up·down over ascending ranks. Every product and sum is rounded to
//     f32, and the result is rounded once to the stored dtype.
//
// # Attention
//
// Attention computes softmax(scale·Q·Kᵀ)·V per head with an online softmax, so it never holds all scores. Keys are
// taken in order, in tiles of 256 (KeyTile). The tile length is part of the class. For each query row and tile:
//
//  1. A score is one chain over the head's elements by the linear rule. It is not scaled yet.
//  2. m = max(m_old, round(scale·max(scores))), where m is −∞ before the first tile. NaN scores are skipped.
//  3. p = exp(FMA(score, scale, −m)), with the softmax's exp below.
//  4. α = exp(m_old − m) and sum = round(sum·α) + Σp, where Σ runs over 16 lanes of p in f32.
//  5. In bf16, p is rounded once, after it was summed.
//  6. From the second tile on, the row's outputs so far are multiplied by α in f32. Their chains then continue
//     over the tile's keys by the linear rule. In bf16, a tile with an odd number of keys is padded with a zero.
//
// At the end, each output is multiplied by 1/sum. The reciprocal and the product are rounded to f32, and a bf16
// output is rounded once more.
//
// With an additive mask, score·scale is rounded, the mask's element is added, and the sum is rounded. This happens
// before the maximum, and scale is 1 from there on. The mask has the compute dtype and is the same for all heads.
// −Inf hides a key. The result of a row that hides every key is undefined.
//
// # Sums and norms
//
// Sums and maxima over a row use 16 virtual lanes. Lane j takes the elements j, j+16, j+32, … in order. The lanes
// are then folded 8+8, 4+4, 2+2 and 1+1. The 16 lanes are one AVX-512 register, two AVX2 registers or a Go array.
//
//   - LayerNorm computes mean = Σx / n, d = x − mean, var = Σ FMA(d, d, ·) / n, r = 1/√(var + ε) and h = (x −
//     mean)·r, each rounded to f32. It uses the IEEE square root and division, never an estimate instruction. With
//     weight and bias, the result is FMA(h, w, b) of the f32 value h.
//   - RMSNorm computes r = 1/√(Σ FMA(x, x, ·)/n + ε) and (x·r)·w. Each product is rounded to f32, and the result
//     is rounded once. If a family stores its scales minus one, w is 1 + scale, rounded to f32.
//   - Modulation, x·(1+scale)+shift, rounds t = 1 + scale to the compute dtype, then rounds FMA(x, t, shift) once.
//   - Gating, x + gate·y, rounds the product to the compute dtype and then adds it.
//   - RoPE rotates adjacent pairs, or the elements i and i + d/2 of a head, to (c·a − s·b, s·a + c·b). The
//     products are rounded to f32 before the sum. The tables are f32.
//
// Fused kernels (norm with modulation, norm with RoPE) give the same bits as the separate operations.
//
// The state codec has its own order of sums, which internal/kernels/statecodec defines.
//
// # Functions
//
// math.Exp and libm give different results on different CPUs. distorch therefore uses fixed sequences of
// multiplications, additions and FMAs, which are the same in Go and in assembly.
//
//   - softmax's exp: 0 below ln 2⁻¹²⁶; else n = round(v·log₂e) by adding 1.5·2²³, r = v − n·ln 2 in two FMAs,
//     polynomial of degree 6 by Horner's rule in FMAs, times 2ⁿ (error: 1 ulp)
//   - SiLU: x·exp(−|x|)/(1 + exp(−|x|)) for negative x, x/(1 + exp(−|x|)) otherwise, the argument bounded at −126
//     (error: 4 ulp)
//   - GELU (tanh form): x·sigmoid(2u), u = √(2/π)(x + 0.044715x³); the exponent in base 2 in two floats for f32,
//     in one for bf16; polynomial of degree 6 (error: 4 ulp in f32; in bf16 the rounded true value unless it lies
//     within 0.01 ulp of a tie)
//   - GELU (by erf): x·Φ(x) for negative x, x − x·Φ(−x) otherwise; Φ(−x) = exp(−x²/2)·t·P(t), t = 1/(1 + 3x/8), P
//     of degree 9, the exponent in base 2 in two floats (error: 5 ulp)
//   - sigmoid, tanh: 1/(1 + exp(−x)) by exp(−|x|); tanh by exp(−2|x|) − 1, exact near 0 (error: 4 ulp)
//   - sin, cos, exp, log, pow (float64): tables and polynomials with an error term; for constants, the timestep
//     embedding and the sampler's noise (error: 0.51 to 0.7 ulp)
//
// The constants and the order of operations are in agent/engine/native/vector/exp.go and model/numeric.
// tools/kernelgen generates the assembly from the same constants. In Go, write an FMA as numeric.FMA32, which
// multiplies in float64 and rounds the sum to odd where necessary. Write an unfused product as float32(a*b) + c.
// Without the conversion, the compiler may fuse it, and does so on arm64.
//
// # Constants
//
// These constants are computed once in Go, with the same functions on every machine, and passed to the engine as
// inputs.
//
//   - RoPE tables. ω = 1/θ^(2j/d), the angle position·ω, and its cosine and sine are computed in float64 and
//     rounded to f32. In bf16, positions are first rounded to bf16, as in ComfyUI.
//   - Timestep frequencies. exp((−ln 10000 · k)/128) is computed in float32 throughout, with a correctly rounded
//     exp. Entries 12 and 106 are one ulp higher, to match PyTorch's vectorised exp on AMD server CPUs. PyTorch
//     rounds other entries differently on other CPUs. Computing the table in float64 would change the prediction
//     by 1e-5.
//   - Timestep embedding. 1000·t is rounded to its type and multiplied by f_k, with the product rounded to f32.
//     Cosine and sine are computed in float64 and rounded to f32.
package native

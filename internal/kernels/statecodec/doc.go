// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package statecodec quantises the difference between a hidden state and its copy, for the graph
// operations state_encode and state_decode. This comment defines the format.
//
// # Layout
//
// A tile has n ≤ 256 rows of D channels. P is D rounded up to a multiple of 64. A coded tile is a
// sequence of little-endian 32-bit words, so the first of two bf16 values is the low half of its word:
//
//	field    type                       words
//	index    uint32 [4]                 4         the positions of the outlier rows
//	gain     bf16   [256]               128       per row
//	mean     bf16   [P]                 P/2       per channel
//	scale    bf16   [P]                 P/2       per channel, signed
//	outlier  bf16   [4][P]              2·P       the unquantised rows
//	planes   uint32 [256][P/32][bits]   8·P·bits  the codes
//
// Bit j of planes[r][g][b] is bit b of the code of row r and channel 32·g + j.
//
// # Arithmetic
//
// Every operation is one IEEE f32 operation, and none is fused. bf16() rounds to nearest even, and
// later steps use the rounded value. round() gives the nearest integer, and the even one on a tie.
//
// Σ is a pairwise sum. It pads its terms with +0 to a power of two, and then adds the second half
// to the first, element by element, until one term is left.
//
// H multiplies each group of 64 channels by the Hadamard matrix H[i][j] = (−1)^popcount(i&j).
// Its operands are small integers, so it is exact in any order, and may be a matrix product.
//
// level holds the 2^bits integers of levels.go in ascending order. sign[c] is −1 if bit c mod 64 of
// 0x9E3779B97F4A7C15 is set, and otherwise 1. Without the signs, H would concentrate an offset that
// a row's channels share in one value, which the quantiser would clip.
//
// # Encoding
//
//  1. d = x − copy, padded with +0 to [256][P]. energy[r] = Σ d·d over the channels.
//  2. Unless every energy is below 2^100, every word is 0x7FC07FC0, which decodes to NaN everywhere.
//     This covers NaN and infinite values, and no later step can overflow.
//  3. index lists the 4 of the 256 rows with the largest energy, in descending order, and the lower
//     row first on a tie. outlier[k] = bf16(d[index[k]]). The other rows below n are ordinary.
//     w = 1 / max(n − 4, 1).
//  4. mean = bf16((Σ d) · w) over the 256 rows, with +0 for a row that is not ordinary.
//  5. c = d − mean in ordinary rows, and +0 in the others. s = bf16(√(((Σ c·c) · w) · fill)) over the 256
//     rows. fill is the fraction of the channel's group of 64 that is not padding. It gives a partial
//     group the energy of a full one, without which its error could grow from block to block.
//     Where s < 2^−40, scale and inverse are +0. Elsewhere scale = s · sign and inverse = 1 / scale.
//  6. y = c · inverse. For each row, e = Σ y·y and f = (1 / √(e · (1/P))) · 128, or f = 0 if e < 2^−40.
//  7. z = H(round(y · f)), which has a root mean square of about 1024. The code of z is the number of
//     thresholds level[i] + level[i+1] that are less than z.
//  8. gain = bf16((e · f) / Σ level[code]·z), or +0 if f = 0. This makes the decoded row unbiased,
//     whereas Lloyd-Max levels alone would shrink it.
//
// # Decoding
//
//  1. d = (H(level[code]) · gain) · scale + mean. A zero of H is +0.
//  2. For k = 0 to 3 in this order, d[index[k] mod 256] = outlier[k].
//  3. The new copy is copy + d, without the padding. A NaN is stored as 0x7FC00000.
//
// Any words can be decoded. The format has no checksum, because the transport has one.
//
// The native engine and model/graph/refexec import this package. It must not import the graph.
package statecodec

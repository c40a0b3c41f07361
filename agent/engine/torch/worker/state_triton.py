# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0
"""The Triton kernels of the state codec. state_fused.py loads this module on demand.

The order of operations is that of state_codec.py, so the results are bit-identical. Each kernel processes the rows of
one sample. D is the width, P the width padded to a multiple of 64, and N the next power of two. An instance of a kernel
takes ROWS rows of one tile. A pointer to int16 addresses the bits of bfloat16.
"""

import state_codec
import triton
import triton.language as tl
from dequantise_triton import bf16_bits

TILE_ROWS = tl.constexpr(state_codec.TILE_ROWS)
GROUP = tl.constexpr(state_codec.GROUP)
OUTLIERS = tl.constexpr(state_codec.OUTLIERS)
MAX_ENERGY = tl.constexpr(state_codec.MAX_ENERGY)
MIN_SCALE = tl.constexpr(state_codec.MIN_SCALE)
INVALID_WORD = tl.constexpr(state_codec.INVALID_WORD)
MAX_SUM_LEVELS = tl.constexpr(20)  # Triton's tensors have at most 2^20 elements.


@triton.jit
def to_f32(value: tl.tensor) -> tl.tensor:
    if value.dtype == tl.int16:
        value = (value.to(tl.int32) << 16).to(tl.float32, bitcast=True)
    return value.to(tl.float32)


@triton.jit
def reciprocal(value: tl.tensor) -> tl.tensor:
    """Rounds correctly, which Triton's division operator does not."""
    return tl.div_rn(tl.full(value.shape, 1.0, tl.float32), value)


@triton.jit
def pairwise_sum(terms: tl.tensor) -> tl.tensor:
    """Returns the format's sum of each row, with shape [rows, 1]. A sum of two terms has only one order."""
    for _ in tl.static_range(MAX_SUM_LEVELS):
        if terms.shape[1] > 1:
            terms = tl.sum(tl.reshape(terms, (terms.shape[0], 2, terms.shape[1] // 2)), 1)
    return terms


@triton.jit
def hadamard(x: tl.tensor) -> tl.tensor:
    """Rotates each group of 64 integers. A butterfly turns (a, b) into (a + b, a + b - 2b)."""
    for level in tl.static_range(6):
        pairs = tl.reshape(x, (x.shape[0] * x.shape[1] // (2 << level), 2, 1 << level))
        x = tl.reshape(tl.sum(pairs, 1)[:, None, :] - 2 * tl.arange(0, 2)[None, :, None] * pairs, x.shape)
    return x


@triton.jit
def split_fields(words: tl.tensor, P: tl.constexpr) -> tl.tensor:
    """Returns pointers to a tile's index, gains, means, scales, outliers and planes."""
    gain = (words + OUTLIERS).to(tl.pointer_type(tl.int16))
    mean = gain + TILE_ROWS
    return words, gain, mean, mean + P, mean + 2 * P, words + (OUTLIERS + (TILE_ROWS + (2 + OUTLIERS) * P) // 2)


@triton.jit
def load_difference(x: tl.tensor, copy: tl.tensor, mask: tl.tensor) -> tl.tensor:
    return to_f32(tl.load(x, mask=mask, other=0)) - tl.load(copy, mask=mask, other=0.0)


@triton.jit
def field_bits(value: tl.tensor, is_valid: tl.tensor) -> tl.tensor:
    """Returns the bits of a bfloat16 field of a tile."""
    return tl.where(is_valid, bf16_bits(value), INVALID_WORD >> 16).to(tl.int16)


@triton.jit(do_not_specialize=["rows"])
def measure_rows(
    x: tl.tensor,
    x_stride: tl.tensor,
    copy: tl.tensor,
    copy_stride: tl.tensor,
    rows: tl.tensor,
    energies: tl.tensor,
    D: tl.constexpr,
    N: tl.constexpr,
    ROWS: tl.constexpr,
) -> None:
    """Writes each row's energy, including the padding rows of the last tile."""
    row = tl.program_id(0).to(tl.int64) * ROWS + tl.arange(0, ROWS)[:, None]
    c = tl.arange(0, N)[None, :]
    d = load_difference(x + row * x_stride + c, copy + row * copy_stride + c, (row < rows) & (c < D))
    tl.store(energies + row, pairwise_sum(d * d))


@triton.jit(do_not_specialize=["rows"])
def measure_channels(
    x: tl.tensor,
    x_stride: tl.tensor,
    copy: tl.tensor,
    copy_stride: tl.tensor,
    rows: tl.tensor,
    words: tl.tensor,
    words_stride: tl.tensor,
    energies: tl.tensor,
    signs: tl.tensor,
    D: tl.constexpr,
    P: tl.constexpr,
    CHANNELS: tl.constexpr,
) -> None:
    """Writes a tile's index, and the outliers, means and scales of some of its channels."""
    tile = tl.program_id(0).to(tl.int64)
    index, _, means, scales, outliers, _ = split_fields(words + tile * words_stride, P)
    c = tl.program_id(1) * CHANNELS + tl.arange(0, CHANNELS)[:, None]
    r = tl.arange(0, TILE_ROWS)
    x, copy = x + tile * TILE_ROWS * x_stride + c, copy + tile * TILE_ROWS * copy_stride + c
    n = tl.minimum(rows - tl.program_id(0) * TILE_ROWS, TILE_ROWS)

    energy = tl.load(energies + tile * TILE_ROWS + r)
    is_valid = tl.min((energy < MAX_ENERGY).to(tl.int32), 0) == 1
    for k in tl.static_range(OUTLIERS):
        largest = tl.min(tl.where(energy == tl.max(energy, 0), r, TILE_ROWS), 0)
        energy = tl.where(r == largest, -1.0, energy)
        tl.store(index + k, tl.where(is_valid, largest, INVALID_WORD), mask=tl.program_id(1) == 0)
        outlier = load_difference(x + largest * x_stride, copy + largest * copy_stride, c < tl.where(largest < n, D, 0))
        tl.store(outliers + k * P + c, field_bits(outlier, is_valid))

    is_ordinary = ((r < n) & (energy >= 0))[None, :]
    d = load_difference(x + r[None, :] * x_stride, copy + r[None, :] * copy_stride, is_ordinary & (c < D))
    weight = reciprocal(tl.maximum(n - OUTLIERS, 1).to(tl.float32))
    mean = field_bits(pairwise_sum(d) * weight, is_valid)
    tl.store(means + c, mean)
    centred = tl.where(is_ordinary, d - to_f32(mean), 0.0)
    fill = tl.minimum(D - c // GROUP * GROUP, GROUP).to(tl.float32) * (1 / GROUP)
    deviation = to_f32(bf16_bits(tl.sqrt_rn(pairwise_sum(centred * centred) * weight * fill)))
    scale = tl.where(deviation < MIN_SCALE, 0.0, deviation * tl.load(signs + c % GROUP))
    tl.store(scales + c, field_bits(scale, is_valid))


@triton.jit(do_not_specialize=["rows"])
def quantise_rows(
    x: tl.tensor,
    x_stride: tl.tensor,
    copy: tl.tensor,
    copy_stride: tl.tensor,
    rows: tl.tensor,
    words: tl.tensor,
    words_stride: tl.tensor,
    levels: tl.tensor,
    thresholds: tl.tensor,
    D: tl.constexpr,
    P: tl.constexpr,
    N: tl.constexpr,
    BITS: tl.constexpr,
    ROWS: tl.constexpr,
) -> None:
    """Writes the gains and planes. It reads the fields that measure_channels has written."""
    first = tl.program_id(0).to(tl.int64) * ROWS
    index, gains, means, scales, _, planes = split_fields(words + first // TILE_ROWS * words_stride, P)
    row, c = first + tl.arange(0, ROWS)[:, None], tl.arange(0, N)[None, :]
    r = row % TILE_ROWS
    is_valid, is_ordinary = tl.load(index) != INVALID_WORD, row < rows
    for k in tl.static_range(OUTLIERS):
        is_ordinary = is_ordinary & (r != tl.load(index + k))

    d = load_difference(x + row * x_stride + c, copy + row * copy_stride + c, is_ordinary & (c < D))
    mean, scale = to_f32(tl.load(means + c, mask=c < P, other=0)), to_f32(tl.load(scales + c, mask=c < P, other=0))
    inverse = reciprocal(tl.where(scale != 0, scale, 1.0))  # A GPU divides by zero in a slow subroutine.
    y = tl.where(is_valid & is_ordinary & (scale != 0), (d - mean) * inverse, 0.0)
    energy = pairwise_sum(y * y)
    factor = tl.where(energy < MIN_SCALE, 0.0, reciprocal(tl.sqrt_rn(energy * (1 / P))) * 128.0)
    # Adding 1.5 * 2^23 rounds to the nearest even integer.
    z = hadamard(((y * factor + 12582912.0) - 12582912.0).to(tl.int32)).to(tl.float32)

    code = tl.full(z.shape, 0, tl.int32)
    for bit in tl.static_range(BITS - 1, -1, -1):  # a binary search
        code += (tl.load(thresholds + code + ((1 << bit) - 1)) < z).to(tl.int32) << bit
    gain = tl.div_rn(energy * factor, pairwise_sum(tl.load(levels + code) * z))
    tl.store(gains + r, field_bits(tl.where(energy < MIN_SCALE, 0.0, gain), is_valid))

    g = tl.arange(0, N // 32)[None, :]
    for bit in tl.static_range(BITS):
        plane = tl.sum(tl.reshape((code >> bit & 1) << c % 32, (ROWS, N // 32, 32)), 2)
        tl.store(planes + (r * (P // 32) + g) * BITS + bit, tl.where(is_valid, plane, INVALID_WORD), mask=g < P // 32)


@triton.jit(do_not_specialize=["rows"])
def decode(
    out: tl.tensor,
    out_stride: tl.tensor,
    copy: tl.tensor,
    copy_stride: tl.tensor,
    rows: tl.tensor,
    words: tl.tensor,
    words_stride: tl.tensor,
    levels: tl.tensor,
    D: tl.constexpr,
    P: tl.constexpr,
    BITS: tl.constexpr,
    ROWS: tl.constexpr,
) -> None:
    """Writes the new copy for one group of channels."""
    first = tl.program_id(0).to(tl.int64) * ROWS
    index, gains, means, scales, outliers, planes = split_fields(words + first // TILE_ROWS * words_stride, P)
    row, c = first + tl.arange(0, ROWS)[:, None], tl.program_id(1) * GROUP + tl.arange(0, GROUP)[None, :]
    r = (row % TILE_ROWS).to(tl.int32)

    code = tl.full((ROWS, GROUP), 0, tl.int32)
    for bit in tl.static_range(BITS):
        code |= (tl.load(planes + (r * (P // 32) + c // 32) * BITS + bit) >> c % 32 & 1) << bit
    d = hadamard(tl.load(levels + code).to(tl.int32)).to(tl.float32)
    d = d * to_f32(tl.load(gains + r)) * to_f32(tl.load(scales + c)) + to_f32(tl.load(means + c))
    for k in tl.static_range(OUTLIERS):
        d = tl.where(r == tl.load(index + k) & TILE_ROWS - 1, to_f32(tl.load(outliers + k * P + c)), d)

    mask = (row < rows) & (c < D)
    value = tl.load(copy + row * copy_stride + c, mask=mask, other=0.0) + d
    bits = tl.where(value != value, 0x7FC00000, value.to(tl.int32, bitcast=True))
    tl.store(out.to(tl.pointer_type(tl.int32)) + row * out_stride + c, bits, mask=mask)

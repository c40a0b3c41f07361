# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0
"""state_encode and state_decode in PyTorch's own operations.

The Go package internal/kernels/statecodec defines the format and the names that are used here. The results are
bit-identical to that package's. PyTorch's reductions choose their order by shape and thread count, so every inexact
sum is a tree of elementwise additions instead. No operation reads a value on the host.
"""

import functools
import math
from collections.abc import Iterator
from typing import NamedTuple

import torch

TILE_ROWS = 256
GROUP = 64  # channels of one Hadamard rotation
OUTLIERS = 4
SIGNS = 0x9E3779B97F4A7C15
MAX_ENERGY = 2.0**100
MIN_SCALE = 2.0**-40
INVALID_WORD = 0x7FC07FC0
POSITIVE_LEVELS = {
    2: (232, 773),
    3: (125, 387, 688, 1102),
    4: (66, 199, 336, 482, 643, 828, 1059, 1399),
    5: (34, 101, 170, 239, 310, 383, 458, 537, 620, 710, 807, 915, 1039, 1187, 1378, 1669),
    6: (17, 51, 86, 120, 155, 190, 225, 260, 296, 333, 370, 407, 446, 485, 525, 567, 609, 653, 699, 747, 797, 849, 905,
        965, 1029, 1099, 1177, 1265, 1368, 1494, 1659, 1917),
}  # fmt: skip

# A pass codes several tiles together. Large passes amortise a GPU's launches, and small ones stay in a CPU's cache.
GPU_PASS_ELEMENTS, CPU_PASS_ELEMENTS = 8 << 20, 256 << 10
BYTES_PER_ELEMENT = 13  # of a pass: three tensors of 32 bits, and the statistics
SMALL_TENSOR_BYTES = 64 << 10  # the tables, and the allocator's rounding


class Tables(NamedTuple):
    """The constants for one number of bits, on one device."""

    levels: torch.Tensor
    thresholds: torch.Tensor
    signs: torch.Tensor  # [GROUP]
    hadamard: torch.Tensor
    plane_numbers: torch.Tensor  # [bits, 1]
    plane_offsets: torch.Tensor  # [bits, 1], into spread
    spread: torch.Tensor  # for each plane and byte, an int64 whose byte j is the part of code j in that plane


@functools.cache
def tables_of(bits: int, device: torch.device) -> Tables:
    levels = sorted(sign * level for level in POSITIVE_LEVELS[bits] for sign in (-1, 1))
    hadamard = [[(-1) ** bin(i & j).count("1") for j in range(GROUP)] for i in range(GROUP)]
    spread = [sum((byte >> j & 1) << 8 * j for j in range(8)) << plane for plane in range(bits) for byte in range(256)]
    upload = functools.partial(torch.tensor, dtype=torch.float32, device=device)
    return Tables(
        upload(levels),
        upload([low + high for low, high in zip(levels, levels[1:])]),
        upload([-1 if SIGNS >> j & 1 else 1 for j in range(GROUP)]),
        upload(hadamard),
        upload([[plane] for plane in range(bits)], dtype=torch.int64),
        upload([[256 * plane] for plane in range(bits)], dtype=torch.int32),
        upload(spread, dtype=torch.int64),
    )


class Fields(NamedTuple):
    """Views of T coded tiles, in shapes that broadcast over their values [T, TILE_ROWS, P]."""

    outlier_index: torch.Tensor  # [T, OUTLIERS, 1]
    gain: torch.Tensor  # [T, TILE_ROWS, 1]
    mean: torch.Tensor  # [T, 1, P]
    scale: torch.Tensor  # [T, 1, P]
    outliers: torch.Tensor  # [T, OUTLIERS, P]
    planes: torch.Tensor  # bytes, [T, TILE_ROWS * P / 32, bits, 4]


def count_tiles(rows: int) -> int:
    return -(-rows // TILE_ROWS)


def pairwise_sum(terms: torch.Tensor, axis: int) -> torch.Tensor:
    """Returns the format's sum along an axis, which keeps the length 1. It overwrites the terms."""
    count = terms.shape[axis]
    while count > 1:
        half = 1 << (count - 1).bit_length() - 1
        terms.narrow(axis, 0, count - half).add_(terms.narrow(axis, half, count - half))
        count = half
    return terms.narrow(axis, 0, 1).clone()


def rounded_sqrt(x: torch.Tensor) -> torch.Tensor:
    """Returns the correctly rounded square root, which MKL's float32 function does not guarantee."""
    return x.double().sqrt().float() if x.device.type == "cpu" else x.sqrt()


class Codec:
    """Codes states [B, S, width] as words [B, tiles, self.words]. The words have the dtype float32, but are opaque."""

    def __init__(self, width: int, bits: int, device: torch.device) -> None:
        if bits not in POSITIVE_LEVELS:
            raise ValueError(f"cannot code a state in {bits} bits; the codec takes 2 to {max(POSITIVE_LEVELS)}")
        self.width, self.bits, self.device = width, bits, device
        self.padded = padded = -(-width // GROUP) * GROUP
        planes = TILE_ROWS * padded // 32 * bits
        self.field_words = (OUTLIERS, TILE_ROWS // 2, padded // 2, padded // 2, OUTLIERS * padded // 2, planes)
        self.words = sum(self.field_words)
        pass_elements = CPU_PASS_ELEMENTS if device.type == "cpu" else GPU_PASS_ELEMENTS
        self.pass_tiles = max(1, pass_elements // (TILE_ROWS * padded))

    @property
    def tables(self) -> Tables:
        return tables_of(self.bits, self.device)

    def temporary_bytes(self, rows: int) -> int:
        """Returns the most memory that encode or decode allocates for S = rows."""
        tiles = min(count_tiles(rows), self.pass_tiles)
        return BYTES_PER_ELEMENT * tiles * TILE_ROWS * self.padded + SMALL_TENSOR_BYTES

    def encode(self, x: torch.Tensor, copy: torch.Tensor, codes: torch.Tensor) -> None:
        """Writes the codes of x - copy."""
        for operands in self.split_passes(codes, x, copy):
            self.encode_tiles(*operands)

    def decode(self, codes: torch.Tensor, copy: torch.Tensor, out: torch.Tensor) -> None:
        """Writes copy plus the decoded difference to out, which may be copy itself."""
        for operands in self.split_passes(codes, copy, out):
            self.decode_tiles(*operands)

    def split_passes(self, codes: torch.Tensor, *states: torch.Tensor) -> Iterator[list[torch.Tensor]]:
        """Yields int32 words [T, words] and views [T, rows, width] of the states. A partial tile has its own pass."""
        whole, rest = divmod(states[0].shape[1], TILE_ROWS)
        passes = [(first, min(self.pass_tiles, whole - first), TILE_ROWS) for first in range(0, whole, self.pass_tiles)]
        if rest:
            passes.append((whole, 1, rest))
        for sample, words in enumerate(codes.view(torch.int32)):
            for first, tiles, rows in passes:
                parts = [state[sample].narrow(0, first * TILE_ROWS, tiles * rows) for state in states]
                yield [words.narrow(0, first, tiles), *(part.unflatten(0, (tiles, rows)) for part in parts)]

    def split_fields(self, words: torch.Tensor) -> Fields:
        index, gain, mean, scale, outliers, planes = words.split(self.field_words, 1)
        return Fields(
            index.unsqueeze(2),
            gain.view(torch.bfloat16).unsqueeze(2),
            mean.view(torch.bfloat16).unsqueeze(1),
            scale.view(torch.bfloat16).unsqueeze(1),
            outliers.view(torch.bfloat16).unflatten(1, (OUTLIERS, -1)),
            planes.view(torch.uint8).unflatten(1, (-1, self.bits, 4)),
        )

    def encode_tiles(self, words: torch.Tensor, x: torch.Tensor, copy: torch.Tensor) -> None:
        tiles, rows, _ = x.shape
        shape, fields = (tiles, TILE_ROWS, self.padded), self.split_fields(words)
        d = copy.new_empty(shape) if x.shape == shape else copy.new_zeros(shape)
        torch.sub(x, copy, out=d[:, :rows, : self.width])
        scratch = d * d
        energy = pairwise_sum(scratch, 2)
        index = energy.sort(dim=1, descending=True, stable=True).indices[:, :OUTLIERS]
        fields.outlier_index.copy_(index)
        self.normalise_channels(d, rows, index.expand(-1, -1, self.padded), scratch, fields)
        codes = self.quantise_rows(d, scratch, fields.gain)
        del d, scratch
        self.pack(codes, fields.planes)
        words.masked_fill_(~(energy < MAX_ENERGY).all(1), INVALID_WORD)

    def normalise_channels(
        self, d: torch.Tensor, rows: int, index: torch.Tensor, scratch: torch.Tensor, fields: Fields
    ) -> None:
        """Writes the outliers, means and scales, and turns d into y in place."""
        weight = 1 / max(rows - OUTLIERS, 1)
        fields.outliers.copy_(d.gather(1, index))
        d.scatter_(1, index, 0.0)
        halved = torch.add(*d.chunk(2, 1), out=scratch[:, : TILE_ROWS // 2])  # the sum's first level, which preserves d
        fields.mean.copy_(pairwise_sum(halved, 1) * weight)
        d[:, :rows].sub_(fields.mean.float())
        d.scatter_(1, index, 0.0)
        variance = pairwise_sum(torch.mul(d, d, out=scratch), 1) * weight
        if fill := self.width % GROUP / GROUP:
            variance[..., -GROUP:].mul_(fill)
        deviation = rounded_sqrt(variance).bfloat16().float()
        is_constant = deviation < MIN_SCALE
        scale = (deviation.view(-1, GROUP) * self.tables.signs).view_as(deviation).masked_fill_(is_constant, 0.0)
        fields.scale.copy_(scale)
        d.mul_(scale.reciprocal_().masked_fill_(is_constant, 0.0))

    def quantise_rows(self, y: torch.Tensor, scratch: torch.Tensor, gain: torch.Tensor) -> torch.Tensor:
        """Writes the gains, and returns the codes as a flat int32 tensor. It overwrites y."""
        energy = pairwise_sum(torch.mul(y, y, out=scratch), 2)
        is_zero = energy < MIN_SCALE
        factor = rounded_sqrt(energy * (1 / self.padded)).reciprocal_().mul_(128).masked_fill_(is_zero, 0.0)
        z = torch.mm(y.mul_(factor).round_().view(-1, GROUP), self.tables.hadamard, out=scratch.view(-1, GROUP))
        codes = torch.bucketize(z.view(-1), self.tables.thresholds, out_int32=True)
        products = torch.index_select(self.tables.levels, 0, codes, out=y.view(-1)).mul_(z.view(-1))
        gain.copy_((energy * factor / pairwise_sum(products.view_as(y), 2)).masked_fill_(is_zero, 0.0))
        return codes

    def pack(self, codes: torch.Tensor, planes: torch.Tensor) -> None:
        """Writes the bit planes. The product collects the lowest bits of an int64's bytes in its highest byte."""
        eight_codes = codes.to(torch.uint8).view(torch.int64).view(len(planes), -1, 1, 4)
        collected = (eight_codes >> self.tables.plane_numbers).bitwise_and_(0x0101010101010101).mul_(0x0102040810204080)
        planes.copy_(collected.view(torch.uint8)[..., 7::8])

    def unpack(self, planes: torch.Tensor) -> torch.Tensor:
        """Returns the codes as a flat int32 tensor."""
        parts = self.tables.spread.index_select(0, planes.int().add_(self.tables.plane_offsets).reshape(-1))
        return parts.view(planes.shape).sum(2).view(-1).view(torch.uint8).int()

    def decode_tiles(self, words: torch.Tensor, copy: torch.Tensor, out: torch.Tensor) -> None:
        tiles, rows, _ = copy.shape
        fields = self.split_fields(words)
        levels = self.tables.levels.index_select(0, self.unpack(fields.planes))
        d = torch.mm(levels.view(-1, GROUP), self.tables.hadamard).view(tiles, TILE_ROWS, self.padded)
        d.mul_(fields.gain.float()).mul_(fields.scale.float()).add_(fields.mean.float())
        index = (fields.outlier_index & TILE_ROWS - 1).long().expand(-1, -1, self.padded)
        # Damaged words can repeat an index, and a single scatter would then have no defined result.
        for row, outlier in zip(index.split(1, 1), fields.outliers.float().split(1, 1)):
            d.scatter_(1, row, outlier)
        # This gives every NaN the same bits, and keeps infinities.
        torch.nan_to_num(d[:, :rows, : self.width].add_(copy), math.nan, math.inf, -math.inf, out=out)

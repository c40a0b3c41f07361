# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0
"""The kernel state=triton: three launches encode a state, and one decodes it.

Its results are bit-identical to those of state_codec.Codec. Triton compiles one variant for each width, number of bits
and dtype at its first use, and caches it on disk.
"""

from dataclasses import dataclass, field
from typing import Any

import kernels
import state_codec
import torch
import triton_loader
from state_codec import GROUP, TILE_ROWS, count_tiles

INSTANCE_ELEMENTS = 4096  # for each instance of a kernel, unless one row has more
INTERPRETED_ELEMENTS = 1 << 17  # The interpreter's time depends on the number of instances.
WARP_ELEMENTS, MAX_WARPS = 512, 16
CHECKED_ROWS = 160  # in the check of a variant


@dataclass(frozen=True)
class StateKernel(kernels.Kernel):
    """The loaded module state_triton. checked holds the variants that have matched the reference on this device."""

    functions: Any
    checked: set[tuple[int, int, torch.dtype]] = field(default_factory=set)


class FusedCodec(state_codec.Codec):
    """A codec that launches Triton's kernels. dtype is that of the states in its check."""

    def __init__(self, width: int, bits: int, device: torch.device, kernel: StateKernel, dtype: torch.dtype) -> None:
        super().__init__(width, bits, device)
        self.kernel, self.dtype = kernel, dtype
        self.instance_elements = INTERPRETED_ELEMENTS if triton_loader.is_interpreted() else INSTANCE_ELEMENTS

    def temporary_bytes(self, rows: int) -> int:
        energies, check = count_tiles(rows) * TILE_ROWS, 2 * CHECKED_ROWS * self.width + self.words
        return 4 * (energies + check) + state_codec.SMALL_TENSOR_BYTES

    def encode(self, x: torch.Tensor, copy: torch.Tensor, codes: torch.Tensor) -> None:
        self.check_once()
        for sample in zip(x, copy, codes.view(torch.int32)):
            self.launch_encode(*sample)

    def decode(self, codes: torch.Tensor, copy: torch.Tensor, out: torch.Tensor) -> None:
        self.check_once()
        for sample in zip(codes.view(torch.int32), copy, out):
            self.launch_decode(*sample)

    def launch_encode(self, x: torch.Tensor, copy: torch.Tensor, words: torch.Tensor) -> None:
        functions, tables, tiles = self.kernel.functions, self.tables, len(words)
        columns = 1 << (self.padded - 1).bit_length()
        rows = min(max(1, self.instance_elements // columns), TILE_ROWS)
        channels = min(self.instance_elements // TILE_ROWS, GROUP)
        states = (x.view(torch.int16) if x.dtype == torch.bfloat16 else x, x.stride(0), copy, copy.stride(0), len(x))
        operands, energies = (*states, words, words.stride(0)), copy.new_empty(tiles * TILE_ROWS)
        row_grid, by_rows = (tiles * TILE_ROWS // rows,), {"N": columns, "ROWS": rows, **self.options(rows * columns)}
        functions.measure_rows[row_grid](*states, energies, **by_rows)
        functions.measure_channels[tiles, self.padded // channels](
            *operands, energies, tables.signs, P=self.padded, CHANNELS=channels, **self.options(channels * TILE_ROWS)
        )
        functions.quantise_rows[row_grid](
            *operands, tables.levels, tables.thresholds, P=self.padded, BITS=self.bits, **by_rows
        )

    def launch_decode(self, words: torch.Tensor, copy: torch.Tensor, out: torch.Tensor) -> None:
        rows = min(self.instance_elements // GROUP, TILE_ROWS)
        operands = (out, out.stride(0), copy, copy.stride(0), len(copy), words, words.stride(0))
        self.kernel.functions.decode[-(-len(copy) // rows), self.padded // GROUP](
            *operands, self.tables.levels, P=self.padded, BITS=self.bits, ROWS=rows, **self.options(rows * GROUP)
        )

    def options(self, elements: int) -> dict[str, Any]:
        """Returns the arguments that all launches share. A fused multiply-add would drop a rounding of the format."""
        return {"D": self.width, "num_warps": min(elements // WARP_ELEMENTS, MAX_WARPS), "enable_fp_fusion": False}

    def check_once(self) -> None:
        """Compares a new variant with the reference on the CPU, because the trial runs only one variant."""
        variant = (self.width, self.bits, self.dtype)
        if variant in self.kernel.checked:
            return
        x, copy = torch.randn(2, 1, CHECKED_ROWS, self.width, generator=torch.Generator().manual_seed(1))
        x, codes = x.to(self.dtype), torch.empty(1, 1, self.words)
        got = copy[0].to(self.device, copy=True)
        words = got.new_zeros((1, self.words), dtype=torch.int32)
        self.launch_encode(x[0].to(self.device), got, words)
        self.launch_decode(words, got, got)
        reference = state_codec.Codec(self.width, self.bits, copy.device)
        reference.encode(x, copy, codes)
        reference.decode(codes, copy, copy)
        if not torch.equal(words.cpu(), codes[0].view(torch.int32)) or not torch.equal(got.cpu(), copy[0]):
            raise ValueError(
                f"{self.kernel.library} codes a state of width {self.width} in {self.bits} bits incorrectly on this "
                "device; add state=triton to agent.torch.exclude_kernels"
            )
        self.kernel.checked.add(variant)


@kernels.register("state", "triton")
def load(device: torch.device) -> kernels.Kernel:
    library = triton_loader.import_triton(device)
    triton_loader.load_module("dequantise_triton")  # state_triton imports it
    return StateKernel(library, 1, triton_loader.load_module("state_triton"))

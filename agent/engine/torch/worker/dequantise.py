# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0
"""The kernel dequantise=triton: stored weights become the compute dtype in one launch, without temporaries.

Its values are bit-identical to those of stored.expand. Triton compiles one variant for each format and dtype at its
first use, and caches it on disk.
"""

import math
from dataclasses import dataclass, field
from typing import Any

import kernels
import stored
import torch
import triton_loader

TILE = 2048  # elements for each instance of the kernel
CHECKED_ELEMENTS = 2 * TILE  # in the check of a variant


@dataclass(frozen=True)
class Layout:
    """The constant arguments of the kernel for one stored dtype."""

    format: str  # the branch of dequantise_triton.decode
    elements: int  # of a block
    size: int  # bytes of a block

    def constants(self) -> dict[str, Any]:
        return {"FORMAT": self.format, "K": self.elements, "BYTES": self.size, "BLOCKS": TILE // self.elements}


def layout_of(dtype: str, elements: int) -> Layout:
    """Returns the layout of a weight. The elements of an fp8 weight are grouped into blocks without a scale."""
    if dtype in stored.FLOAT8:
        group = math.gcd(elements, 64)
        return Layout(dtype if dtype == "F8_E4M3" else "TABLE", group, group)
    group, size, _ = stored.BLOCKS[dtype]
    return Layout(dtype.rstrip("0123456789") if "_H" in dtype else dtype, group, size)


def table_of(dtype: str, device: torch.device) -> torch.Tensor:
    """Returns the values that the codes of a dtype index. Most formats ignore their table."""
    if dtype in stored.FLOAT8:
        return stored.table(getattr(torch, stored.FLOAT8[dtype]), device)
    values = stored.IQ4 if dtype.startswith("IQ4") else stored.E2M1 + tuple(-x for x in stored.E2M1)
    return stored.numbers(values, torch.float32, device)


def has_kernel(dtype: str) -> bool:
    """Reports whether a stored dtype is fused. Plain floats and bare exponents use the reference."""
    return dtype in stored.FLOAT8 or dtype in stored.BLOCKS and dtype != "F8_E8M0"


@dataclass(frozen=True)
class Dequantiser(kernels.Kernel):
    """The loaded kernel. checked holds the variants that have matched the reference on this device."""

    function: Any
    checked: set[tuple[str, Layout, torch.dtype]] = field(default_factory=set)

    def expand(self, out: torch.Tensor, raw: torch.Tensor, dtype: str, scale: float) -> None:
        """Replaces stored.expand."""
        if not has_kernel(dtype) or not out.numel():
            stored.expand(out, raw, dtype, scale)
            return
        layout = layout_of(dtype, out.numel())
        if (dtype, layout, out.dtype) not in self.checked:
            self.check(dtype, layout, out)
            self.checked.add((dtype, layout, out.dtype))
        self.launch(out, raw, dtype, layout, scale)

    def launch(self, out: torch.Tensor, raw: torch.Tensor, dtype: str, layout: Layout, scale: float) -> None:
        count, constants = out.numel() // layout.elements, layout.constants()
        grid = (-(-count // constants["BLOCKS"]),)
        target = out.view(torch.int16) if out.dtype == torch.bfloat16 else out
        # A fused multiply-add would drop a rounding of the reference.
        self.function[grid](
            target, raw, table_of(dtype, out.device), count, float(scale), **constants, enable_fp_fusion=False
        )

    def check(self, dtype: str, layout: Layout, like: torch.Tensor) -> None:
        """Compares a variant with the reference on random bytes, because the trial runs only three formats."""
        shape, generator = (stored.size(dtype, CHECKED_ELEMENTS),), torch.Generator().manual_seed(1)
        raw = torch.randint(256, shape, dtype=torch.uint8, generator=generator).to(like.device)
        got, want = (like.new_empty(CHECKED_ELEMENTS) for _ in range(2))
        self.launch(got, raw, dtype, layout, 0.75)
        stored.expand(want, raw, dtype, 0.75)
        if not bool(((got == want) | got.isnan() & want.isnan()).all()):
            raise ValueError(
                f"{self.library} dequantises {dtype} incorrectly on this device; "
                "add dequantise=triton to agent.torch.exclude_kernels"
            )


@kernels.register("dequantise", "triton")
def load(device: torch.device) -> kernels.Kernel:
    library = triton_loader.import_triton(device)
    return Dequantiser(library, 1, triton_loader.load_module("dequantise_triton").dequantise)

# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0
"""The cost function of simulated GPUs. The agent's stand-in (pc_speed.py) and ComfyUI's (`bench evening`) share it.

Only products cost time: matrix products, convolutions and attention. The two programs fuse all other operations
differently, so charging them would give one model two prices.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple

Shape = Sequence[int]

ELEMENT_BYTES = 2  # A GPU computes with 16 bits, whatever dtype the simulation uses.
# The position of the left factor among an operation's tensors. The right factor follows it.
LEFT_FACTORS = {"linear": 0, "matmul": 0, "mm": 0, "bmm": 0, "addmm": 1, "baddbmm": 1}
ATTENTION = "scaled_dot_product_attention"


class Work(NamedTuple):
    flops: int
    memory_bytes: int  # that are read or written


class Rates(NamedTuple):
    flops_per_second: float
    bytes_per_second: float


def count_work(name: str, operands: Sequence[Shape], result: Shape) -> Work | None:
    """Returns the work of one of PyTorch's operations from the shapes of its tensors, or None if it is no product."""
    if name in LEFT_FACTORS:
        factors = operands[LEFT_FACTORS[name] :][:2]
        flops = 2 * math.prod(result) * factors[0][-1]
    elif name.startswith("conv"):
        factors = operands[:2]
        flops = 2 * math.prod(factors[0] if "transpose" in name else result) * math.prod(factors[1][1:])
    elif name == ATTENTION:
        factors = operands[:3]
        flops = 4 * math.prod(result) * factors[1][-2]
    else:
        return None
    return Work(flops, ELEMENT_BYTES * sum(math.prod(shape) for shape in (*factors, result)))


def compute_seconds(works: Iterable[Work], rates: Rates) -> float:
    """Returns the time of operations by the roofline model."""
    return sum(max(flops / rates.flops_per_second, size / rates.bytes_per_second) for flops, size in works)

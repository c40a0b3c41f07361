# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Derives how far two correct results of one model can be apart. docs/design/checks.md explains the formula."""

from __future__ import annotations

import math
from typing import NamedTuple

# Each of these is the typical relative error of one rounding.
BF16_ERROR = 2.0**-9
F16_ERROR = 2.0**-12  # It also stands for f32, whose products a GPU may compute in TF32.
QUANTISED_ATTENTION_ERROR = 2.0**-6
EIGHT_BIT_ERROR = 2.0**-5  # Of a weight or an activation in fp8. int8 has less.
ROUNDINGS_PER_BLOCK = 3  # A block adds so many results to the hidden state.
MARGIN = 4
MAX_LIMIT = 0.25


class Arithmetic(NamedTuple):
    """The sources of rounding in one way to compute a model."""

    is_bf16: bool = False
    quantises_attention: bool = False
    rounds_to_8_bits: bool = False  # Unlike weights that are only stored so, this differs between two programs.


def find_limit(blocks: int, *sides: Arithmetic) -> float:
    """Returns the largest relative L2 error that rounding explains. Independent errors add in squares."""
    variance = 0.0
    for side in sides:
        variance += ROUNDINGS_PER_BLOCK * blocks * (BF16_ERROR if side.is_bf16 else F16_ERROR) ** 2
        variance += side.quantises_attention * QUANTISED_ATTENTION_ERROR**2
        variance += side.rounds_to_8_bits * EIGHT_BIT_ERROR**2
    return min(MARGIN * math.sqrt(variance), MAX_LIMIT)

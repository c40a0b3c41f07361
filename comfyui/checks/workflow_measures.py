# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Computes the times and differences of Check with my workflow. It imports nothing of ComfyUI."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Collection, Sequence
from typing import NamedTuple

import torch

# These equal the constants of the Go package model/quality, which judges the other comparisons.
MIN_NOT_VISIBLE_DB, MIN_SLIGHTLY_VISIBLE_DB, REGION_MARGIN_DB, REGION_PIXELS, DIFFERENCE_GAIN = 40, 30, 10, 16, 8
CLEARLY_VISIBLE = "clearly_visible"
MIN_SPEEDUP = 1.1  # a smaller gain of a single measurement may be noise


@dataclasses.dataclass
class Times:
    """The seconds of one rendering. Loading includes copying files and compiling."""

    loading: float = 0.0
    sampling: float = 0.0
    decoding: float = 0.0

    @property
    def computing(self) -> float:
        return self.sampling + self.decoding


def describe_speed(local: Times, other: Times) -> str:
    speedup = local.computing / other.computing
    if speedup >= MIN_SPEEDUP:
        return f"{speedup:.1f} times as fast"
    return f"{1 / speedup:.1f} times as slow" if 1 / speedup >= MIN_SPEEDUP else "about as fast"


def has_shared_gain(
    local: Times, shared: Times | None, sampling_pcs: Collection[str], other_pcs: Collection[str]
) -> bool:
    """Returns whether a rendering on the whole cluster was faster with another PC's help.

    shared is None if it failed.
    """
    return (
        shared is not None
        and local.computing >= MIN_SPEEDUP * shared.computing
        and any(pc in other_pcs for pc in sampling_pcs)
    )


class Difference(NamedTuple):
    worst: int  # the index of the frame that the other fields describe
    visibility: str
    text: str
    error: float  # relative L2


def measure_difference(local: Sequence[torch.Tensor], other: Sequence[torch.Tensor]) -> Difference:
    """Judges the worst of some frames of equal sizes, each uint8 [height, width, 3]."""
    ratios = [_measure_psnr(a, b) for a, b in zip(local, other)]
    judged, worst = min((min(whole, region + REGION_MARGIN_DB), i) for i, (whole, region) in enumerate(ratios))
    visibility = (
        "not_visible"
        if judged >= MIN_NOT_VISIBLE_DB
        else "slightly_visible"
        if judged >= MIN_SLIGHTLY_VISIBLE_DB
        else CLEARLY_VISIBLE
    )
    whole, region = ratios[worst]
    figures = f"PSNR {whole:.1f} dB" + (f", worst region {region:.1f} dB" if judged < whole else "")
    text = (
        "Every pixel is equal."
        if math.isinf(judged)
        else f"The difference is {visibility.replace('_', ' ')} ({figures})."
    )
    reference = local[worst].float()
    return Difference(worst, visibility, text, float((reference - other[worst]).norm() / reference.norm().clamp(min=1)))


def _measure_psnr(a: torch.Tensor, b: torch.Tensor) -> tuple[float, float]:
    """Returns the PSNR in dB of a whole frame and of its worst region."""
    squares = (a.float() - b).square().mean(-1)
    rows, columns = (max(1, side // REGION_PIXELS) for side in squares.shape)
    regions = torch.nn.functional.adaptive_avg_pool2d(squares[None], (rows, columns))
    whole, region = (
        10 * math.log10(255**2 / float(mean)) if mean else math.inf for mean in (squares.mean(), regions.max())
    )
    return whole, region

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Measures the error of a repeated forward, and decides whether it passes, fails or proves nothing."""

from __future__ import annotations

import enum
import math
from collections.abc import Iterator, Sequence
from typing import Any

import torch

from . import rounding

MAX_GUIDANCE_ERROR = 0.9  # Another rounding of the guidance value can explain it. An output of zeros has 1.
MIN_OUTPUT_RMS = 0.1  # The error of a dark image counts relative to this value.


class Verdict(enum.Enum):
    PASSED = enum.auto()
    FAILED = enum.auto()
    INCONCLUSIVE = enum.auto()


def measure_error(x: torch.Tensor, expected: Sequence[torch.Tensor], found: Sequence[torch.Tensor]) -> float | None:
    """Returns the largest relative L2 error among the denoised latents of x, or None if one is not finite.

    The error is relative to the predicted noise, x - expected. Relative to the denoised latent, it would grow with the
    noise level: a high one would amplify rounding, and a low one would hide any fault.
    """
    errors = []
    for wanted, got in zip(expected, found, strict=True):
        reference = wanted.cpu().double()
        errors.append(float((got.cpu().double() - reference).norm() / (x.cpu().double() - reference).norm()))
    return max(errors) if all(map(math.isfinite, errors)) else None


def measure_parts(
    x: torch.Tensor, expected: Sequence[torch.Tensor], found: Sequence[torch.Tensor], shapes: Sequence[Sequence[int]]
) -> float | None:
    """Is like measure_error, but measures each latent that ComfyUI has packed into x. A video would hide its sound."""
    sizes = [math.prod(shape[1:]) for shape in shapes]
    if len(sizes) < 2 or sum(sizes) != x.shape[-1]:
        return measure_error(x, expected, found)
    errors = []
    for index, part in enumerate(x.split(sizes, -1)):
        wanted, got = ([each.split(sizes, -1)[index] for each in side] for side in (expected, found))
        if all(is_measurable(part, each) for each in wanted):
            if (error := measure_error(part, wanted, got)) is None:
                return None
            errors.append(error)
    return max(errors) if errors else measure_error(x, expected, found)


def measure_outputs(expected: Any, found: Any) -> float | None:
    """Returns the largest relative L2 error among the tensors of a node's outputs, or None if one is not finite."""
    errors = [0.0]
    for wanted, got in zip(_list_tensors(expected), _list_tensors(found), strict=True):
        reference = wanted.cpu().float()
        if reference.isfinite().all() and reference.numel():
            scale = max(float(reference.norm()), MIN_OUTPUT_RMS * math.sqrt(reference.numel()))
            errors.append(float((got.cpu().float().view_as(reference) - reference).norm()) / scale)
    return max(errors) if all(map(math.isfinite, errors)) else None


def _list_tensors(value: Any) -> Iterator[torch.Tensor]:
    if isinstance(value, torch.Tensor) and value.is_floating_point():
        yield value
    elif isinstance(value, dict | list | tuple):
        for inner in value.values() if isinstance(value, dict) else value:
            yield from _list_tensors(inner)


def is_measurable(x: torch.Tensor, denoised: torch.Tensor) -> bool:
    """Returns whether ComfyUI's own output can be a reference. It is zero if no condition was active."""
    return bool(denoised.isfinite().all() and denoised.any() and (x != denoised).any())


def find_limit(blocks: int, own: rounding.Arithmetic, is_equal: bool) -> float:
    """Returns the largest error of a repeated forward that rounding explains. own is ComfyUI's arithmetic.

    Another GPU may choose another type, and a UNet nests many more blocks than it counts, so both sides count as bf16.
    Only an equal GPU in ComfyUI's PC has the same attention kernel. Any other one counts as quantised.
    """
    here = own._replace(is_bf16=True)
    return rounding.find_limit(blocks, here, here if is_equal else here._replace(quantises_attention=True))


def judge(error: float | None, has_other_cause: bool, limit: float) -> Verdict:
    """Agreement always counts. A difference counts only if nothing but the PC can have caused it."""
    if error is not None and error <= limit:
        return Verdict.PASSED
    return Verdict.INCONCLUSIVE if has_other_cause else Verdict.FAILED


def is_within_guidance_rounding(error: float | None) -> bool:
    return error is not None and error <= MAX_GUIDANCE_ERROR


def describe_error(error: float | None, reference: str = "ComfyUI's") -> str:
    """Completes a sentence that begins with "Its result"."""
    return "has NaN or infinite values" if error is None else f"differs from {reference} by {100 * error:.1f} %"

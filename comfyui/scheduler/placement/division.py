# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Divides the rows of a step between ComfyUI and a partner. It is a pure function of the partner's share."""

from __future__ import annotations

from typing import NamedTuple


class Partner(NamedTuple):
    """Another GPU whose child or guest computes some rows of each of ComfyUI's steps."""

    gpu: str
    key: str  # Its GPU.key.
    percent: int  # Its part of the speed of both GPUs, from 1 to 99.
    is_equal: bool  # It has ComfyUI's model of GPU and runtime, so ComfyUI can compute its rows with the same result.


class Division(NamedTuple):
    other_parts: int  # The partner computes so many of the last parts.
    speedup: float


def divide(parts: int, percent: int) -> Division:
    """Returns the fastest division of equal parts in which both GPUs get at least one. One part has no speedup."""
    slowdown = (100 - percent) / percent
    divisions = (Division(count, parts / max(parts - count, count * slowdown)) for count in range(1, parts))
    return max(divisions, key=lambda division: division.speedup, default=Division(0, 1.0))

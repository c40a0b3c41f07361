# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Formats a measured duration, with the GPUs that computed or with its ratio to ComfyUI alone."""

from __future__ import annotations

from collections.abc import Sequence

from ..cluster import cluster
from ..sentences import join_gpus

SAME_SPEED = 1.05  # a smaller ratio counts as no gain and no loss
THIS_GPU = "this GPU"


def describe_origin(gpus: Sequence[str], seconds: float) -> str:
    """Returns the sentence below a sampler, such as "Made on den and attic in 12 s". gpus must not be empty."""
    return f"Made on {join_gpus(gpus)} in {cluster.seconds(seconds)}"


def describe_duration(seconds: float, alone_seconds: float | None) -> str:
    """Returns a text such as "2 s, 1.5 times as fast as ComfyUI alone". Without a baseline it has no ratio."""
    if not alone_seconds or not seconds:
        return cluster.seconds(seconds)
    return f"{cluster.seconds(seconds)}, {describe_ratio(seconds, alone_seconds)}"


def describe_ratio(seconds: float, alone_seconds: float) -> str:
    """Returns a text such as "1.5 times as fast as ComfyUI alone", or "" if a time is 0."""
    if not alone_seconds or not seconds:
        return ""
    if alone_seconds > SAME_SPEED * seconds:
        ratio = f"{alone_seconds / seconds:.1f} times as fast as"
    elif seconds > SAME_SPEED * alone_seconds:
        ratio = f"{seconds / alone_seconds:.1f} times as long as"
    else:
        ratio = "no faster than"
    return f"{ratio} ComfyUI alone"

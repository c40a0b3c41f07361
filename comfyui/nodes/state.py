# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Declares the objects in which this layer keeps the state of the process. startup.py creates them."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

    from ..comfy_internals.host.stale import Generations
    from .quality_timer import SamplingTimes

loader_generations: Generations  # by the entry of the loader's menu
read_demo_weights: Callable[[], bytes]  # A higher layer finds the program that contains them.
sampling_times: SamplingTimes
upload_generations: Generations  # of Run on the cluster, by kind of input

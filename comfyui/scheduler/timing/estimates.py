# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The coordinator's forecasts for a prompt. They are called estimates here, because forecast.py forecasts too."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import NamedTuple

TOGETHER = "*"  # It stands for all GPUs together, in place of a GPU's name.
# This value of a spec's numerics lets GPUs that round differently share a forward, which only the user can allow.
ANY_NUMERICS = "any"


class Estimate(NamedTuple):
    """The forecast for one GPU, or for all together."""

    seconds: float  # Of the whole prompt, if its models are loaded.
    load_seconds: float = 0.0  # For reading its models from that PC's disk, even if they are loaded now.
    copy_seconds: float = 0.0  # For the files that this PC still lacks.
    obstacle: str = ""  # A clause on why the prompt does not fit. If it is set, the times mean nothing.
    members: tuple[str, ...] = ()  # The sorted places that compute a split model's steps.


@dataclasses.dataclass(frozen=True)
class Estimates:
    """A place without an entry has no forecast. The keys are forecast.HERE, the names of GPUs, and TOGETHER."""

    by_place: Mapping[str, Estimate] = dataclasses.field(default_factory=dict)
    exceeds_ram: bool = False  # The models exceed ComfyUI's GPU and RAM together, so ComfyUI should not load them.
    reads_from_disk: bool = False  # ComfyUI has dynamic VRAM, so it can run even such models, but slowly.
    advice: str = ""  # A sentence on what would fit, if nothing does.


class Subject(NamedTuple):
    """Identifies the estimates of all prompts that are equally much work."""

    shape: str  # See Plan.shape.
    forwards_per_step: int
    numerics: str  # Of all GPUs together: ANY_NUMERICS, or "" for the default.

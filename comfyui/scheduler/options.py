# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The user's settings, and the other facts on which the plans of prompts depend."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

from ..prompts.gaps import Gaps

LIST_FILE = "distorch-lookahead.txt"  # It is in ComfyUI's user directory, and has Permissions.listed.
# These are the choices of the tab's menu. Any other value is the GPU.key of the chosen GPU.
AUTOMATIC = "automatic"
THIS_GPU = "here"
ALL_TOGETHER = "together"


@dataclasses.dataclass(frozen=True)
class Permissions:
    """The user's choices about node packs. Names of packs are in lower case."""

    listed: frozenset[str] = frozenset()  # Classes and packs without side effects.
    allowed: frozenset[str] = frozenset()  # Packs that a child imports although its confinement has gaps.


@dataclasses.dataclass(frozen=True)
class Settings:
    samples_ahead: bool = True
    uses_other_gpus: bool = False
    shares_images: bool | None = None  # None if the user has never set it.
    divides_videos: bool | None = None  # Unequal GPUs may share a video. None if the user has not been asked.
    route: str = AUTOMATIC
    model_routes: tuple[tuple[str, str], ...] = ()  # By the name of a diffusion model's file. They override route.
    prepares_next: bool = False
    allows_direct_jobs: bool = True
    permissions: Permissions = Permissions()
    declined_packs: frozenset[str] = frozenset()  # Setup has asked about them, and the user has not allowed them.
    gpu_choices: tuple[tuple[str, bool], ...] = ()  # Each GPU.key that the user has switched on or off.


@dataclasses.dataclass(frozen=True)
class Imports:
    """The result of a child's import of the node packs."""

    gaps: tuple[str, ...] = ()  # The side effects that its confinement cannot deny.
    skipped: tuple[str, ...] = ()  # The packs that it has left out for that reason.
    failed: Mapping[str, str] = dataclasses.field(default_factory=dict)  # By pack: the rest of a sentence about it.


@dataclasses.dataclass(frozen=True)
class PlanRules:
    """The inputs of planner.make_plan, apart from the prompt. Plans of another version are outdated."""

    version: int
    uses_other_gpus: bool
    permissions: Permissions
    imports: Imports
    failing_classes: frozenset[str] = frozenset()
    gaps: Mapping[str, Gaps] = dataclasses.field(default_factory=dict)  # By the GPU of each guest with packs.

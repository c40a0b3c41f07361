# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Remembers the checks that each GPU's worker has passed, and how its code differs from ComfyUI's.

A pass of the built-in prompt lasts until ComfyUI ends, because a new ComfyUI, driver or pack needs a restart. It also
ends when the GPU's hardware, driver or software changes, when the children get other packs, and when a child cannot
start.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from ...prompts.plan import Plan
from ..gpus import Identity
from ..options import Permissions
from ..workers.job import Reference

PLAN = Plan()  # The plan of the built-in prompt.

Subject = tuple[Identity, Permissions]


class GuestVersion(NamedTuple):
    number: str  # Such as "0.29.0". It may equal ComfyUI's, because the sources decide.
    proven: frozenset[str]  # Each Plan.version_key that it has repeated exactly, with or without its numbers.
    proven_within_rounding: frozenset[str]  # The same for repeats on GPUs that differ from ComfyUI's.

    def has_proven(self, key: str, has_equal_gpu: bool) -> bool:
        return any(self.has_proven_key(each, has_equal_gpu) for each in (key, omit_numbers(key)))

    def has_proven_key(self, key: str, has_equal_gpu: bool) -> bool:
        return key in self.proven or not has_equal_gpu and key in self.proven_within_rounding


def omit_numbers(key: str) -> str:
    """Returns the part of a Plan.version_key that is equal for all numbers."""
    return key.partition(" ")[0]


class Proofs:
    def __init__(self) -> None:
        self.needs_built_in_check = False  # See events.Tick.
        self.reference: Reference | None = None
        self.unchecked: frozenset[str] = frozenset()  # The GPUs that are due for a spot check of the reference.
        self.ended_checks = 0  # The number of repeats so far. It outdates a reading of those GPUs.
        self.versions: dict[str, GuestVersion] = {}  # By GPU: those of the guests with other sources of ComfyUI.
        self.lacking_classes: dict[str, Mapping[str, str]] = {}  # By the GPU of a consenting guest. See Gaps.classes.
        self._proven: set[object] = set()

    def is_proven(self, subject: Subject) -> bool:
        """Returns whether a GPU has passed the built-in prompt."""
        return subject in self._proven

    def prove(self, subject: object) -> None:
        self._proven.add(subject)

    def revoke(self, gpu: Identity) -> None:
        self._proven = {subject for subject in self._proven if not (isinstance(subject, tuple) and gpu in subject)}

    def revoke_all(self) -> None:
        self._proven = set()

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""What the core knows about the guests that have another version of ComfyUI."""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from ..queued import Queued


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


class Reference(NamedTuple):
    """A prompt that ComfyUI has computed itself."""

    item: Queued
    results: object  # Of its nodes. Only the driver reads them.


@dataclasses.dataclass
class Versions:
    of_guests: dict[str, GuestVersion] = dataclasses.field(default_factory=dict)  # By GPU.
    reference: Reference | None = None

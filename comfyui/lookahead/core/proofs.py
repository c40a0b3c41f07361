# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Remembers which GPUs have passed their readiness job, and when the others are tried again.

A proof lasts until ComfyUI ends, because a new ComfyUI, driver or pack needs a restart. It also ends when the GPU's
hardware, driver or software changes, when the children get other packs, and when a child cannot start.
"""

from __future__ import annotations

import dataclasses

from ...prompts.plan import Plan
from .failures import backoff_seconds
from .gpus import Identity
from .options import Permissions

PLAN = Plan()  # The plan of every readiness job.
FULL_RETRY_SECONDS = 5.0  # Between two looks at a GPU that is too full for the demo model.

Subject = tuple[Identity, Permissions, bool]  # A proof is about these, and about whether its job was direct.


@dataclasses.dataclass(frozen=True)
class Attempts:
    failed_count: int = 0
    next_start: float = 0.0
    error: str = ""  # Of the latest one.
    is_gpu_full: bool = False  # The demo model would have evicted another one.


class Proofs:
    def __init__(self) -> None:
        self.gpus_to_release: set[str] = set()  # They may still hold the demo model.
        self._proven: set[object] = set()
        self._attempts: dict[object, Attempts] = {}

    def is_proven(self, subject: Subject) -> bool:
        return subject in self._proven

    def find_attempts(self, subject: object) -> Attempts:
        return self._attempts.get(subject, Attempts())

    def prove(self, subject: object) -> None:
        self._proven.add(subject)
        self._attempts.pop(subject, None)

    def count_failure(self, now: float, subject: object, error: str) -> None:
        count = self.find_attempts(subject).failed_count + 1
        self._attempts[subject] = Attempts(count, now + backoff_seconds(count + 1), error)

    def note_full_gpu(self, now: float, subject: object) -> None:
        attempts = self.find_attempts(subject)
        self._attempts[subject] = dataclasses.replace(attempts, next_start=now + FULL_RETRY_SECONDS, is_gpu_full=True)

    def revoke_all(self) -> None:
        self._proven = set()

    def reset(self) -> None:
        """Has every GPU tested again at once."""
        self._proven = set()
        self._attempts = {}

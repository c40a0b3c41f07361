# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Remembers which GPUs have passed their readiness job.

A proof lasts until ComfyUI ends, because a new ComfyUI, driver or pack needs a restart. It also ends when the GPU's
hardware, driver or software changes, when the children get other packs, and when a child cannot start.
"""

from __future__ import annotations

from ....prompts.plan import Plan
from ..gpus import Identity
from ..options import Permissions

PLAN = Plan()  # The plan of every readiness job.

Subject = tuple[Identity, Permissions]


class Proofs:
    def __init__(self) -> None:
        self.needs_readiness_job = False  # See events.Tick.
        self._proven: set[object] = set()

    def is_proven(self, subject: Subject) -> bool:
        return subject in self._proven

    def prove(self, subject: object) -> None:
        self._proven.add(subject)

    def revoke(self, gpu: Identity) -> None:
        self._proven = {subject for subject in self._proven if not (isinstance(subject, tuple) and gpu in subject)}

    def revoke_all(self) -> None:
        self._proven = set()

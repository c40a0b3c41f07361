# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Remembers the work that a direct child could not do, and that its GPU's agent gets instead."""

from __future__ import annotations

import collections

from .actions import Outbox, Topic

MAX_REASONS = 128
MAX_START_FAILURES = 2  # On Windows, the second child starts without the low integrity level.
ALL_KINDS = ""


class Refusals:
    def __init__(self, outbox: Outbox) -> None:
        self._outbox = outbox
        self._reasons: dict[tuple[str, str], str] = {}  # By GPU and Plan.kind, the oldest first.
        self._start_failures: collections.Counter[str] = collections.Counter()  # By GPU.

    def find_reason(self, gpu: str, kind: str) -> str:
        """Returns a clause, or "" if a direct child may try."""
        return self._reasons.get((gpu, ALL_KINDS)) or self._reasons.get((gpu, kind), "")

    def add(self, gpu: str, kind: str, reason: str) -> None:
        if self.find_reason(gpu, kind):
            return
        self._reasons[gpu, kind] = reason
        self._reasons = dict(list(self._reasons.items())[-MAX_REASONS:])
        subject = "all jobs" if kind == ALL_KINDS else "this workflow"
        self._outbox.log(f"distorch's agent computes {subject} on {gpu}, because {reason}", Topic.SETBACK)

    def count_start_failure(self, gpu: str, reason: str) -> None:
        self._start_failures[gpu] += 1
        if self._start_failures[gpu] >= MAX_START_FAILURES:
            self.add(gpu, ALL_KINDS, reason)

    def forget_gpu(self, gpu: str) -> None:
        self._reasons = {key: reason for key, reason in self._reasons.items() if key[0] != gpu}

    def reset(self) -> None:
        self._reasons = {}
        self._start_failures.clear()

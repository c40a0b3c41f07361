# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The progress of one prompt."""

from __future__ import annotations

import collections
import statistics
from typing import NamedTuple

from ...prompts.plan import Plan

TIMED_STEPS = 9


class _Sampler(NamedTuple):
    seconds: float  # of a step
    steps: int


class Pace:
    """The progress of one prompt in one process."""

    def __init__(self, now: float) -> None:
        self.start = self.last_report = self.first_step = self.last_step = now
        self._progress: dict[str, tuple[float, float]] = {}  # steps done and in all, by sampler
        self._gaps: dict[str, collections.deque[float]] = {}  # between steps, by sampler
        self.longest_pause = 0.0  # between the last step of one sampler and the first of the next

    @property
    def is_between_samplers(self) -> bool:
        return all(value >= total for value, total in self._progress.values())

    @property
    def done(self) -> int:
        return int(sum(value for value, _ in self._progress.values()))

    @property
    def step_seconds(self) -> float | None:
        """The time of a step of the first sampler that has been timed."""
        return next((found.seconds for found in self.time_samplers().values()), None)

    def time_samplers(self) -> dict[str, _Sampler]:
        return {name: _Sampler(statistics.median_low(gaps), int(self._progress[name][1])) for name, gaps in self._gaps.items()}

    def count_done(self, sampler: str) -> int:
        return int(self._progress.get(sampler, (0, 0))[0])

    def count_steps(self, plan: Plan, expected: int | None = None) -> int:
        """Returns the steps of all samplers. It is exact once each of them has reported."""
        reported = int(sum(total for _, total in self._progress.values()))
        return reported if len(self._progress) >= max(1, len(plan.loaders)) else max(reported, expected or plan.steps)

    def record_step(self, now: float, sampler: str, value: float, total: float, steps_at_once: int = 1) -> None:
        previous = self._progress.get(sampler)
        if steps_at_once > 1 and previous is not None and previous[0] < value < min(previous[0] + steps_at_once, total):
            return  # parallel steps finish together, so they are timed together
        if not self._progress:
            self.first_step = now
        elif previous is None or value < previous[0]:  # a detailer samples once for each face
            self.longest_pause = max(self.longest_pause, now - self.last_step)
        if previous is not None and value > previous[0]:
            self._gaps.setdefault(sampler, collections.deque(maxlen=TIMED_STEPS)).append((now - self.last_step) / (value - previous[0]))
        self._progress[sampler] = value, total
        self.last_report = self.last_step = now

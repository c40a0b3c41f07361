# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The progress of one prompt on one GPU, and what that GPU had to load for it."""

from __future__ import annotations

import enum
import statistics
from typing import NamedTuple

from ...gain.steps import StepTimer
from ...prompts.plan import Plan

MIN_TIMED_STEPS = 2  # With so many steps, a single slow one cannot decide the median.


class Change(enum.IntEnum):
    """What a GPU must load before a prompt's first step."""

    NONE = 0
    WEIGHTS = 1  # Other LoRAs, merges or ControlNets.
    FILES = 2


class Loaded(NamedTuple):
    """The models that a GPU has used last."""

    files: frozenset[str] = frozenset()
    weights: frozenset[str] = frozenset()

    @classmethod
    def of(cls, plan: Plan) -> Loaded:
        return cls(plan.files, plan.weights)

    def compare(self, wanted: Loaded) -> Change:
        if self.files != wanted.files:
            return Change.FILES
        return Change.NONE if self.weights == wanted.weights else Change.WEIGHTS


class SamplerTime(NamedTuple):
    step_seconds: float
    steps: int


class Pace:
    def __init__(self, now: float, change: Change = Change.NONE, is_job: bool = False) -> None:
        """The first gap between a job's steps is not timed, because its child may capture the model's modules then."""
        self.start = now
        self.change = change
        self.done = 0  # The finished steps of all samplers.
        self.last_report = now
        self.last_advance = now  # Any node's progress bar counts, such as that of an upscaler.
        self.first_step = now
        self.last_step = now
        self.longest_pause = 0.0  # Between the last step of one sampler and the first of the next.
        self._is_job = is_job
        self._skipped_gaps = 1 if is_job else 0
        self._timers: dict[str, StepTimer] = {}  # By sampler.
        self._recent_seconds: dict[str, list[float]] = {}  # By sampler, in the order in which they were first timed.

    @property
    def is_between_samplers(self) -> bool:
        return all(timer.latest.done >= timer.latest.total for timer in self._timers.values())

    @property
    def is_timed(self) -> bool:
        """Whether enough of its steps have been timed to measure its speed."""
        return sum(map(len, self._recent_seconds.values())) >= (MIN_TIMED_STEPS if self._is_job else 1)

    @property
    def step_seconds(self) -> float | None:
        """The time of a step of the first sampler that has been timed."""
        return next((timed.step_seconds for timed in self.time_samplers().values()), None)

    @property
    def max_step_seconds(self) -> float:
        """An upper bound of a step's time from the untimed start, or 0 before the first step."""
        if self.done > 1:
            return (self.last_step - self.first_step) / (self.done - 1)
        return self.last_step - self.start

    def postpone(self, seconds: float) -> None:
        """Leaves out a time in which its GPU has worked for another prompt."""
        self.start += seconds
        self.last_report += seconds
        self.last_advance += seconds
        self.first_step += seconds
        self.last_step += seconds

    def time_samplers(self) -> dict[str, SamplerTime]:
        medians = ((name, statistics.median_low(seconds)) for name, seconds in self._recent_seconds.items())
        return {name: SamplerTime(seconds, int(self._timers[name].latest.total)) for name, seconds in medians}

    def count_done(self, sampler: str) -> int:
        return self.read_progress(sampler)[0]

    def read_progress(self, sampler: str) -> tuple[int, int]:
        """Returns the finished steps of a sampler, and all its steps."""
        progress = self._timers.get(sampler, StepTimer()).latest
        return int(progress.done), int(progress.total)

    def count_steps(self, plan: Plan, expected: int | None = None) -> int:
        """Returns the steps of all samplers. It is exact once each of them has reported."""
        reported = int(sum(timer.latest.total for timer in self._timers.values()))
        return reported if len(self._timers) >= max(1, len(plan.loaders)) else max(reported, expected or plan.steps)

    def record_step(self, now: float, sampler: str, value: float, total: float, steps_at_once: int = 1) -> None:
        previous = self._timers[sampler].latest if sampler in self._timers else None
        if previous is not None and previous.done < value < min(previous.done + steps_at_once, total):
            return  # Parallel steps finish together, so they are timed together.
        if not self._timers:
            self.first_step = now
        elif previous is None or value < previous.done:  # A detailer samples once for each face.
            self.longest_pause = max(self.longest_pause, now - self.last_step)
        timer = self._timers.setdefault(sampler, StepTimer())
        timer.record(now, value, total, since=self.last_step)
        self.done = int(sum(each.latest.done for each in self._timers.values()))
        if seconds := timer.list_recent_seconds(self._skipped_gaps):
            self._recent_seconds[sampler] = seconds
        self.last_report = now
        self.last_step = now

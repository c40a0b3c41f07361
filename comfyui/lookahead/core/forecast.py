# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Forecasts how long a prompt takes on each GPU, from the progress of earlier ones. The caller supplies the clock.

A prompt has three phases: the head before its first step (loading and encoding), the steps, and the tail after them
(decoding and saving). The speed of a GPU is taken from the steps alone, because the other phases may include loading.
A step means one of the first sampler. Those of later samplers are multiples of it, because they often have more pixels.
"""

from __future__ import annotations

import collections
import dataclasses
from collections.abc import Mapping
from typing import NamedTuple

from ...prompts.plan import Plan
from .pace import Pace, _Sampler

HERE = ""  # in place of a GPU's name: ComfyUI itself, with its own model or the first replica
MAX_KINDS = 64
SAMPLES = 3  # of a phase; the shortest counts
TIMED_STEPS = 9  # the latest ones of a sampler; their median counts
SLOWDOWN_SECONDS = 600.0  # how long a GPU's measured speed is trusted, so that a GPU that was busy gets work again
GRACE_SECONDS = 0.5  # added to twice the expected time between two reports before a child counts as hung


@dataclasses.dataclass
class _Kind:
    """The measurements of prompts that take equally long."""

    step_seconds: float | None = None  # in ComfyUI
    steps: int | None = None
    phases: dict[str, collections.deque[float]] = dataclasses.field(default_factory=dict)
    samplers: dict[str, dict[str, _Sampler]] = dataclasses.field(default_factory=dict)  # by GPU: of its latest prompt with several

    def weigh_samplers(self, gpu: str) -> dict[str, tuple[float, int]]:
        """Returns each sampler's step as a multiple of the first one's, and its number of steps."""
        known = self.samplers.get(gpu) or self.samplers.get(HERE, {})
        first = next((found.seconds for found in known.values()), 0.0)
        return {name: (found.seconds / first, found.steps) for name, found in known.items()}

    def measure_step(self, gpu: str, pace: Pace) -> float | None:
        """Returns the time of a step, even if the first sampler was cached in this prompt."""
        weights = self.weigh_samplers(gpu)
        return next((found.seconds / weights.get(name, (1.0, 0))[0] for name, found in pace.time_samplers().items()), None)

    def weigh_remaining_steps(self, gpu: str, pace: Pace) -> tuple[float, float]:
        """Returns the weight of the next step, and by how much the weights of the steps after it exceed their number."""
        left: list[tuple[float, int]] = []
        for name, (weight, steps) in self.weigh_samplers(gpu).items():
            if done := pace.count_done(name):
                left = []  # the earlier samplers have ended, or were cached
            if done < steps:
                left.append((weight, steps - done))
        upcoming = left[0][0] if left else 1.0
        return upcoming, sum((weight - 1) * steps for weight, steps in left) - (upcoming - 1)

    def add(self, phase: str, seconds: float) -> None:
        self.phases.setdefault(phase, collections.deque(maxlen=SAMPLES)).append(max(0.0, seconds))

    def get(self, phase: str, min_samples: int = 1) -> float | None:
        samples = self.phases.get(phase, ())
        return min(samples) if len(samples) >= min_samples else None


class _Measurement(NamedTuple):
    """A step on another GPU. Its ratio to ComfyUI's follows the later measurements of that kind in ComfyUI."""

    step_seconds: float
    kind: _Kind
    time: float


class Forecast:
    def __init__(self) -> None:
        self._kinds: dict[str, _Kind] = {}  # the most recently used last
        self._latest_forwards: dict[frozenset[str], float] = {}  # seconds in ComfyUI, by Plan.models: the estimate for a new kind
        self._forward_seconds: Mapping[frozenset[str], Mapping[str, float]] = {}
        self._slowdowns: dict[tuple[frozenset[str], str], _Measurement] = {}  # by Plan.models and GPU
        self._trials: dict[tuple[frozenset[str], str], float] = {}  # the start of the latest one, with the same keys

    def set_forward_seconds(self, now: float, forward_seconds: Mapping[frozenset[str], Mapping[str, float]]) -> None:
        """Sets the cluster's forecast of a forward for HERE and for each GPU, by Plan.models."""
        self._forward_seconds = forward_seconds
        self._latest_forwards = dict(list(self._latest_forwards.items())[-MAX_KINDS:])
        self._slowdowns = {key: seen for key, seen in self._slowdowns.items() if now - seen.time < SLOWDOWN_SECONDS}
        self._trials = {key: start for key, start in self._trials.items() if now - start < SLOWDOWN_SECONDS}

    def forget_speed(self, models: frozenset[str], gpu: str) -> None:
        self._slowdowns.pop((models, gpu), None)

    def record_trial(self, now: float, plan: Plan, gpu: str) -> None:
        self._trials[plan.models, gpu] = now

    def has_recent_trial(self, plan: Plan, gpu: str) -> bool:
        return (plan.models, gpu) in self._trials

    def record_pace(self, plan: Plan, gpu: str, pace: Pace) -> None:
        """Learns from the steps that a prompt has made so far."""
        kind, timed = self._kind(plan), pace.time_samplers()
        if len(timed) >= max(2, len(kind.samplers.get(gpu, ()))) and all(found.seconds for found in timed.values()):
            kind.samplers[gpu] = timed
        if (seconds := kind.measure_step(gpu, pace)) is None:
            return
        if gpu == HERE:
            kind.step_seconds, self._latest_forwards[plan.models] = seconds, seconds / max(1, plan.forwards_per_step)
        elif kind.step_seconds:
            self._slowdowns[plan.models, gpu] = _Measurement(seconds, kind, pace.last_step)
        else:
            kind.step_seconds = seconds / self._slowdown(plan, gpu)

    def record_end(self, now: float, plan: Plan, gpu: str, pace: Pace) -> None:
        """Learns from a prompt that was computed to its end."""
        if pace.done:
            kind = self._kind(plan)
            kind.steps = pace.done
            kind.add(f"head {gpu}", pace.first_step - pace.start - self._step(plan, gpu, pace))
            kind.add(f"tail {gpu}", now - pace.last_step)
            kind.add(f"pause {gpu}", pace.longest_pause)

    def record_after(self, plan: Plan, seconds: float) -> None:
        """Learns how long ComfyUI needed to replay a prompt, without its waits for answers."""
        self._kind(plan).add("after", seconds)

    def seconds_after(self, plan: Plan) -> float:
        return self._kind(plan).get("after", min_samples=2) or 0.0  # the first replay also builds the cluster's models

    def step_seconds(self, plan: Plan) -> float | None:
        """Returns the measured time of a step in ComfyUI."""
        return self._kind(plan).step_seconds

    def find_slowdown(self, plan: Plan, gpu: str) -> float | None:
        """Returns a GPU's measured step time divided by ComfyUI's."""
        seen = self._slowdowns.get((plan.models, gpu))
        return seen.step_seconds / seen.kind.step_seconds if seen and seen.kind.step_seconds else None

    def seconds(self, plan: Plan, gpu: str) -> float:
        """Returns the duration of a prompt that has not started."""
        return self.remaining(0.0, plan, gpu, Pace(0.0))

    def remaining(self, now: float, plan: Plan, gpu: str, pace: Pace) -> float:
        steps = pace.count_steps(plan, self._kind(plan).steps)
        until_report = max(0.0, self._gap(plan, gpu, pace) - (now - (pace.last_step if pace.done else pace.start)))
        if pace.done >= steps:
            return until_report
        later_steps = max(0.0, steps - pace.done - 1 + self._kind(plan).weigh_remaining_steps(gpu, pace)[1])
        return until_report + later_steps * self._step(plan, gpu, pace) + self._phase(plan, gpu, "tail")

    def is_stalled(self, now: float, plan: Plan, gpu: str, pace: Pace) -> bool:
        """Returns whether the next report of a prompt is overdue."""
        gap = max(self._gap(plan, gpu, pace), plan.steps_at_once * self._next_step(plan, gpu, pace))
        return now - pace.last_report > 2 * gap + GRACE_SECONDS

    def _gap(self, plan: Plan, gpu: str, pace: Pace) -> float:
        """Returns the time from the latest step to the next one, or to the end."""
        if not pace.done:
            return self._phase(plan, gpu, "head") + self._step(plan, gpu, pace)
        if pace.done >= pace.count_steps(plan, self._kind(plan).steps):
            return self._phase(plan, gpu, "tail")
        pause = self._phase(plan, gpu, "pause") if pace.is_between_samplers else 0.0
        return max(pause, self._next_step(plan, gpu, pace))

    def _next_step(self, plan: Plan, gpu: str, pace: Pace) -> float:
        return self._kind(plan).weigh_remaining_steps(gpu, pace)[0] * self._step(plan, gpu, pace)

    def _phase(self, plan: Plan, gpu: str, name: str) -> float:
        kind, min_samples = self._kind(plan), 2 if name == "head" else 1  # the first head includes loading the model
        # A pause with loading would make every later job seem late, so that none ends and corrects it.
        own = kind.get(f"{name} {gpu}", 2 if name == "pause" else min_samples)
        return (kind.get(f"{name} {HERE}", min_samples) or 0.0) if own is None else own

    def _step(self, plan: Plan, gpu: str, pace: Pace) -> float:
        forward = self._latest_forwards.get(plan.models) or self._forward(plan, HERE)
        here = self._kind(plan).step_seconds or plan.forwards_per_step * forward
        return self._kind(plan).measure_step(gpu, pace) or here * self._slowdown(plan, gpu)

    def _forward(self, plan: Plan, gpu: str) -> float:
        return self._forward_seconds.get(plan.models, {}).get(gpu, 0.0)

    def _slowdown(self, plan: Plan, gpu: str) -> float:
        if seen := self.find_slowdown(plan, gpu):
            return seen
        here, there = self._forward(plan, HERE), self._forward(plan, gpu)
        return there / here if here and there else 1.0

    def _kind(self, plan: Plan) -> _Kind:
        kind = self._kinds[plan.kind] = self._kinds.pop(plan.kind, _Kind())
        if len(self._kinds) > MAX_KINDS:
            del self._kinds[next(iter(self._kinds))]
        return kind

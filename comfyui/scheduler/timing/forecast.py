# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Forecasts how long a prompt takes on each GPU, from the progress of earlier ones.

A prompt has three parts: the head before its first step (loading and encoding), the steps, and the tail after them
(decoding and saving). A step means one of the first sampler. Those of later samplers are multiples of it, because they
often have more pixels. Each GPU has its own seconds for each model and size. Until it has run such a prompt, they are
derived from another GPU's, and from its speed relative to ComfyUI with other prompts.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from ...lru import LRU
from ...prompts.plan import Mode, Plan
from .pace import Change, Pace, SamplerTime
from .times import Key, Series, StoredTimes, Times

HERE = ""  # It stands for ComfyUI itself, with its own model or with distorch's loaders, in place of a GPU's name.
MAX_KINDS = 64
SPEED_SAMPLES = 2  # So a GPU counts as slower after two slow prompts in a row, and as faster at once.
PHASE_SAMPLES = 3
MAX_UNTIMED_DELAY = 0.5  # It is a fraction of the forecast for a whole job.
UNTIMED_TAIL = 0.25  # A tail without any measurement may take this fraction of its prompt.
OUTDATED_RATIO = 1.25  # A total is outdated if the steps suggest more than this multiple of it.
TRUST_SECONDS = 300.0  # After this time, a GPU that seems too slow is measured again.

# These quantities are kept for a model with a size.
STEP = "step"
HEAD = "head"
PAUSE = "pause"  # It is the time between two samplers.
TAIL = "tail"
TOTAL = "total"  # It is the time of a prompt with loaded models, from its turn to its end.
ADOPTION = "adoption"  # It is ComfyUI's time for a prompt with a finished job.
# These are kept for a model, and the first two also for ANY_WORK.
SLOWDOWN = "slowdown"  # A GPU's step divided by ComfyUI's.
CORRECTION = "correction"  # A measured prompt divided by the coordinator's estimate.
FORWARD = "forward"  # ComfyUI's time for a forward of the latest size.
LOADING_HEADS = {Change.WEIGHTS: "head with other weights", Change.FILES: "head with other files"}
ANY_WORK = ""


class Cost(NamedTuple):
    """The duration of a prompt on one GPU. Its index is a Change."""

    loaded: float
    with_other_weights: float
    with_other_files: float


@dataclasses.dataclass
class _Kind:
    """The structure of the prompts that take equally long."""

    steps: int | None = None
    first_gpu: str | None = None  # The first one that has timed a step.
    samplers: dict[str, dict[str, SamplerTime]] = dataclasses.field(default_factory=dict)  # By GPU, if several.

    def weigh_samplers(self, gpu: str) -> dict[str, SamplerTime]:
        """Returns each sampler's step as a multiple of the first one's."""
        if not (known := self.samplers.get(gpu) or self.samplers.get(HERE)):
            return {}
        first = next(iter(known.values())).step_seconds
        return {name: SamplerTime(timed.step_seconds / first, timed.steps) for name, timed in known.items()}

    def measure_step(self, gpu: str, pace: Pace) -> float | None:
        """Returns the time of a step, even if the first sampler was cached in this prompt."""
        weights = self.weigh_samplers(gpu)
        for name, timed in pace.time_samplers().items():
            return timed.step_seconds / (weights[name].step_seconds if name in weights else 1.0)
        return None

    def weigh_remaining_steps(self, gpu: str, pace: Pace) -> tuple[float, float]:
        """Returns the weight of the next step, and by how much the weights of the later steps exceed their number."""
        if not self.samplers:
            return 1.0, 0.0
        remaining: list[tuple[float, int]] = []
        for name, (weight, steps) in self.weigh_samplers(gpu).items():
            if done := pace.count_done(name):
                remaining = []  # The earlier samplers have ended, or were cached.
            if done < steps:
                remaining.append((weight, steps - done))
        upcoming = remaining[0][0] if remaining else 1.0
        return upcoming, sum((weight - 1) * steps for weight, steps in remaining) - (upcoming - 1)


@functools.lru_cache(MAX_KINDS)
def name_models(models: frozenset[str]) -> str:
    return " ".join(sorted(models))


def forecast_shared_speedup(forwards: int, slowdowns: Sequence[float]) -> float:
    """Returns how much faster a step is if other GPUs take some of its forwards, given their slowdowns."""
    ends = sorted(count * slowdown for slowdown in (1.0, *slowdowns) for count in range(1, forwards + 1))
    return forwards / ends[forwards - 1]


class Forecast:
    def __init__(self) -> None:
        self.times = Times()
        self._kinds: LRU[str, _Kind] = LRU(MAX_KINDS)
        self._estimated_seconds: LRU[str, Mapping[str, float]] = LRU(MAX_KINDS)  # By Plan.shape and place.
        self._latest_local_seconds = 0.0  # Of all steps of ComfyUI's latest prompt.

    # The following methods learn.

    def restore(self, stored: StoredTimes, own_device: str) -> None:
        self.times.restore(stored)
        if self.times.set_device(HERE, own_device):
            self.times.forget(lambda key: key.quantity == SLOWDOWN)

    def set_estimated_seconds(self, shape: str, seconds: Mapping[str, float]) -> None:
        """Sets the coordinator's estimate of a prompt at each place that it fits."""
        self._estimated_seconds[shape] = seconds

    def review_speed(self, now: float, plan: Plan, gpu: str, pace: Pace) -> None:
        """Counts a GPU as unmeasured if its job is far behind its forecast, and has made too few steps to be timed.

        Such a job ends without a measurement, so each later prompt would wait for the outdated speed again.
        """
        if pace.change is not Change.NONE or pace.is_timed:
            return
        seconds = self.seconds(plan, gpu)
        delay = now - pace.start + self.remaining(now, plan, gpu, pace) - seconds
        if pace.done < pace.count_steps(plan) and delay > MAX_UNTIMED_DELAY * seconds:
            self.times.distrust(Key(gpu, plan.kind, STEP))
            self.times.distrust(Key(gpu, name_models(plan.models), SLOWDOWN))

    def record_pace(self, plan: Plan, gpu: str, pace: Pace) -> None:
        """Learns from the steps that a prompt has made so far."""
        kind = self._use_kind(plan)
        timed = pace.time_samplers()
        is_complete = len(timed) >= max(2, len(kind.samplers.get(gpu, ())))
        if is_complete and all(sampler.step_seconds for sampler in timed.values()):
            kind.samplers[gpu] = timed
        if seconds := kind.measure_step(gpu, pace):
            self._record_step(plan, gpu, pace, seconds)
        elif pace.done and pace.done >= pace.count_steps(plan, kind.steps):  # Its job may be cancelled before its end.
            self._record_few_steps(plan, gpu, pace)

    def record_end(self, now: float, plan: Plan, gpu: str, pace: Pace) -> None:
        """Learns from a prompt that was computed to its end."""
        if not pace.done:
            return
        self._use_kind(plan).steps = pace.done
        self._record_few_steps(plan, gpu, pace)
        head = pace.first_step - pace.start - self._step(plan, gpu, pace)
        if pace.change is Change.NONE:
            self._add(plan, Key(gpu, plan.kind, HEAD), head, pace)
        else:
            self._add(plan, Key(gpu, name_models(plan.models), LOADING_HEADS[pace.change]), head, pace)
        self.record_tail(now, plan, gpu, pace)
        self._add(plan, Key(gpu, plan.kind, PAUSE), pace.longest_pause, pace)

    def record_tail(self, now: float, plan: Plan, gpu: str, pace: Pace) -> None:
        """Learns the time from a prompt's last step to its end."""
        if pace.done:
            self._add(plan, Key(gpu, plan.kind, TAIL), now - pace.last_step, pace)

    def record_adoption(self, now: float, plan: Plan, seconds: float) -> None:
        """Learns how long ComfyUI needed for a prompt with a job, without its waits for results.

        It is not stored, because a workflow that is slow to adopt gets no further job that could correct it.
        """
        measured = Series((max(0.0, seconds),), now, object(), is_lasting=False)
        self.times.add(Key(HERE, plan.kind, ADOPTION), measured, PHASE_SAMPLES)

    def _record_few_steps(self, plan: Plan, gpu: str, pace: Pace) -> None:
        """Times a prompt from its start if it has too few steps to time the gaps between them."""
        if pace.step_seconds is None and pace.change is Change.NONE and pace.last_step > pace.start:
            self._record_step(plan, gpu, pace, (pace.last_step - pace.start) / pace.done)

    def _record_step(self, plan: Plan, gpu: str, pace: Pace, seconds: float) -> None:
        kind = self._use_kind(plan)
        kind.first_gpu = gpu if kind.first_gpu is None else kind.first_gpu
        models = name_models(plan.models)
        self._add(plan, Key(gpu, plan.kind, STEP), seconds, pace, SPEED_SAMPLES)
        if gpu == HERE:
            self._add(plan, Key(HERE, models, FORWARD), seconds / max(1, plan.forwards_per_step), pace, 1)
            self._latest_local_seconds = seconds * plan.steps
        elif local_seconds := self.step_seconds(plan):
            for work in (models, ANY_WORK):
                self._add(plan, Key(gpu, work, SLOWDOWN), seconds / local_seconds, pace, SPEED_SAMPLES)

    def _add(self, plan: Plan, key: Key, value: float, pace: Pace, max_values: int = PHASE_SAMPLES) -> None:
        """The times of all GPUs together and of distorch's loaders do not last, because their plans may change."""
        self.times.add(key, Series((max(0.0, value),), pace.last_step, pace, plan.mode is Mode.OTHER_PCS), max_values)

    def _use_kind(self, plan: Plan) -> _Kind:
        kind = self._kinds.get(plan.kind, _Kind())
        self._kinds[plan.kind] = kind
        return kind

    # The following methods say what is known.

    def adoption_seconds(self, plan: Plan) -> float:
        """The first such prompt also runs ComfyUI's loaders, so it does not count alone."""
        return self._find(HERE, plan.kind, ADOPTION, min_values=2) or 0.0

    def step_seconds(self, plan: Plan) -> float | None:
        """Returns the measured time of a step in ComfyUI."""
        return self._find(HERE, plan.kind, STEP)

    def sampling_seconds(self, plan: Plan) -> float | None:
        """Returns the measured time of all samplers' steps in ComfyUI."""
        samplers = self._find_kind(plan).weigh_samplers(HERE).values()
        step_seconds = self.step_seconds(plan)
        return step_seconds and step_seconds * (sum(weight * steps for weight, steps in samplers) or plan.steps)

    def measure_total(self, plan: Plan, place: str) -> float | None:
        """Returns the latest measurement of this size, either of a whole prompt or from a job's steps."""
        total = self.times.find(place, plan.kind, TOTAL)
        step = self.times.find(place, plan.kind, STEP)
        if step is None:
            return total.best if total else None
        by_steps = self.seconds(plan, place) + (self.adoption_seconds(plan) if place != HERE else 0.0)
        # A total is more exact. But a prompt that loads its models has none, so the better one may be outdated.
        is_total_current = total is not None and total.time >= step.time and by_steps <= OUTDATED_RATIO * total.best
        return total.best if total and is_total_current else by_steps

    def has_run_at(self, plan: Plan, place: str) -> bool:
        return self.measure_total(plan, place) is not None

    def find_slowdown(self, plan: Plan, gpu: str) -> float | None:
        """Returns a GPU's measured step with these models, divided by ComfyUI's."""
        own_seconds = self._find(gpu, plan.kind, STEP)
        local_seconds = self.step_seconds(plan)
        if own_seconds and local_seconds:
            return own_seconds / local_seconds
        return self._find(gpu, name_models(plan.models), SLOWDOWN)

    def is_measured(self, plan: Plan, gpu: str) -> bool:
        """Returns whether this process has timed a GPU with these models. Stored times may be outdated."""
        known = self.times.find(gpu, plan.kind, STEP) or self.times.find(gpu, name_models(plan.models), SLOWDOWN)
        return known is not None and not known.is_stored

    def is_certain(self, now: float, plan: Plan, gpu: str) -> bool:
        """Returns whether a GPU's speed rests on several recent prompts."""
        known = self.times.find(gpu, plan.kind, STEP)
        return known is not None and len(known.values) >= SPEED_SAMPLES and now - known.time < TRUST_SECONDS

    def is_phase_timed(self, plan: Plan, gpu: str, pace: Pace) -> bool:
        """Returns whether the time to a prompt's next report rests on measurements, and includes no loading."""
        if not pace.is_between_samplers:
            return pace.done > 0
        return pace.change is Change.NONE and self._find(gpu, plan.kind, TAIL) is not None

    # The following methods forecast.

    def seconds(self, plan: Plan, gpu: str, change: Change = Change.NONE) -> float:
        """Returns the duration of a prompt that has not started."""
        return self.remaining(0.0, plan, gpu, Pace(0.0, change))

    def cost(self, plan: Plan, gpu: str) -> Cost:
        heads = [self._head(plan, gpu, change) for change in Change]
        without_head = self.seconds(plan, gpu) - heads[Change.NONE]
        return Cost(*(without_head + head for head in heads))

    def remaining(self, now: float, plan: Plan, gpu: str, pace: Pace) -> float:
        kind = self._find_kind(plan)
        steps = pace.count_steps(plan, kind.steps)
        elapsed = now - (pace.last_step if pace.done else pace.start)
        until_report = max(0.0, self._gap(plan, gpu, pace) - elapsed)
        if pace.done >= steps:
            return until_report
        later_steps = max(0.0, steps - pace.done - 1 + kind.weigh_remaining_steps(gpu, pace)[1])
        return until_report + later_steps * self._step(plan, gpu, pace) + self._phase(plan, gpu, TAIL)

    def report_seconds(self, plan: Plan, gpu: str, pace: Pace) -> float:
        """Returns the longest time that is expected between a prompt's latest report and its next one."""
        gap = max(self._gap(plan, gpu, pace), plan.steps_at_once * self._next_step(plan, gpu, pace))
        if pace.done and not self.is_measured(plan, gpu):
            gap = max(gap, pace.max_step_seconds)
        if pace.done and pace.is_between_samplers and self._find(gpu, plan.kind, TAIL) is None:
            scaled_seconds = self._phase(plan, HERE, TAIL) * self.slowdown(plan, gpu)
            gap = max(gap, scaled_seconds or UNTIMED_TAIL * self.seconds(plan, gpu))
        return gap

    def _gap(self, plan: Plan, gpu: str, pace: Pace) -> float:
        """Returns the time from the latest step to the next one, or to the end."""
        if not pace.done:
            return self._head(plan, gpu, pace.change) + self._step(plan, gpu, pace)
        if pace.done >= pace.count_steps(plan, self._find_kind(plan).steps):
            return self._phase(plan, gpu, TAIL)
        # A single pause may include loading. Every later job would then seem late, so that none corrects it.
        pause = self._phase(plan, gpu, PAUSE, min_values=2) if pace.is_between_samplers else 0.0
        return max(pause, self._next_step(plan, gpu, pace))

    def _next_step(self, plan: Plan, gpu: str, pace: Pace) -> float:
        return self._find_kind(plan).weigh_remaining_steps(gpu, pace)[0] * self._step(plan, gpu, pace)

    def _head(self, plan: Plan, gpu: str, change: Change) -> float:
        loaded_seconds = self._phase(plan, gpu, HEAD, min_values=2)
        if change is Change.NONE:
            return loaded_seconds
        models = name_models(plan.models)
        known = (self._find(source, models, LOADING_HEADS[change]) for source in (gpu, HERE))
        return max(loaded_seconds, next((seconds for seconds in known if seconds is not None), 0.0))

    def _phase(self, plan: Plan, gpu: str, quantity: str, min_values: int = 1) -> float:
        """Returns a GPU's own time if it has enough measurements, and otherwise ComfyUI's."""
        own_seconds = self._find(gpu, plan.kind, quantity, min_values)
        return (self._find(HERE, plan.kind, quantity) or 0.0) if own_seconds is None else own_seconds

    def _step(self, plan: Plan, gpu: str, pace: Pace) -> float:
        own_seconds = self._find_kind(plan).measure_step(gpu, pace) if pace.is_timed else None
        return own_seconds or self._find(gpu, plan.kind, STEP) or self._local_step(plan) * self.slowdown(plan, gpu)

    def _local_step(self, plan: Plan) -> float:
        """Returns ComfyUI's step from the closest evidence, or 0 if there is none."""
        if measured := self.step_seconds(plan):
            return measured
        gpu = self._find_kind(plan).first_gpu
        if gpu and (other_seconds := self._find(gpu, plan.kind, STEP)):
            return other_seconds / self.slowdown(plan, gpu)
        forward_seconds = self._find(HERE, name_models(plan.models), FORWARD) or 0.0
        is_calibrated = self._find(HERE, ANY_WORK, CORRECTION) is not None
        estimated = self.correct_estimate(plan, HERE) if plan.mode is Mode.OTHER_PCS else 0.0
        # Shared steps time no GPU, so an uncorrected estimate may be the only evidence even after many prompts.
        prompt_seconds = (estimated if is_calibrated else 0.0) or self._latest_local_seconds or estimated
        return plan.forwards_per_step * forward_seconds or prompt_seconds / max(1, plan.steps)

    def slowdown(self, plan: Plan, gpu: str) -> float:
        """Returns a place's time divided by ComfyUI's, from the closest evidence. Queues and routes both use it."""
        if gpu == HERE:
            return 1.0
        if measured := self.find_slowdown(plan, gpu):
            return measured
        there = self.correct_estimate(plan, gpu)
        here = there and self.correct_estimate(plan, HERE)
        return there / here if here else self._find(gpu, ANY_WORK, SLOWDOWN) or 1.0

    def correct_estimate(self, plan: Plan, place: str) -> float:
        """Returns the coordinator's seconds for a prompt, corrected by measurements, or 0 without an estimate."""
        estimated = self._estimated_seconds.get(plan.shape, {}).get(place, 0.0)
        return estimated and estimated * self.find_correction(plan, place)

    def find_correction(self, plan: Plan, place: str) -> float:
        """An estimate is assumed to be as wrong as that of ComfyUI's GPU, until its place has shown otherwise."""
        with_models = self._find(place, name_models(plan.models), CORRECTION)
        with_any = self._find(place, ANY_WORK, CORRECTION)
        if place != HERE:
            return with_models or max(self.find_correction(plan, HERE), with_any or 0.0)
        estimated = self._estimated_seconds.get(plan.shape, {}).get(HERE)
        if estimated and self.step_seconds(plan):
            return self.seconds(plan, HERE) / estimated
        return with_models or with_any or 1.0

    def _find(self, gpu: str, work: str, quantity: str, min_values: int = 1) -> float | None:
        known = self.times.find(gpu, work, quantity)
        return known.best if known is not None and len(known.values) >= min_values else None

    def _find_kind(self, plan: Plan) -> _Kind:
        return self._kinds.get(plan.kind) or _Kind()

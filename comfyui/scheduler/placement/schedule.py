# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Assigns queued prompts to GPUs by list scheduling in queue order. It is a pure function of forecasts.

All times are seconds from now. A prompt's turn is the time at which ComfyUI has finished the prompts before it. Each
prompt goes to the GPU that finishes it first, if that is before its turn. Otherwise ComfyUI computes it, unless the
other GPUs would finish the rest of the queue in that time. The same queue is scheduled under a few policies, and the
schedule that ends first counts.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from ..timing.forecast import Cost
from ..timing.pace import Loaded

MIN_SAVED_SECONDS = 0.2  # A shorter sampling does not repay a job.
# The following are fractions of the time that a result saves.
TOLERANCE = 0.1  # The error of a forecast. A result that is this late can count as on time.
MAX_WAIT = 0.9  # ComfyUI computes a prompt itself if the result is later than this.
GUESS_WAIT = 0.5  # The same for a prompt that was begun before Run, because its GPU can begin the next one instead.
LOADING_WAIT = 0.5  # This limit applies to a job that is still loading its models.
# A GPU is slow if it needs more than this multiple of another's time. Transfers and noise take an equal one to 1.3.
SLOW = 1.5


class Underway(NamedTuple):
    """The job that a prompt already has."""

    gpu: str
    ready_in: float
    can_stop: bool = True  # Its GPU may take another prompt if it is late.


class Entry(NamedTuple):
    """The forecasts for one queued prompt."""

    local_cost: Cost  # In ComfyUI, without a job.
    adoption_seconds: float  # In ComfyUI, with a finished job.
    costs: Mapping[str, Cost]  # By the GPUs that may take it.
    models: Loaded = Loaded()
    job: Underway | None = None
    home: tuple[str, ...] = ()  # The GPUs that ComfyUI uses for it, without a job.


class Slot(NamedTuple):
    """A GPU after its assigned work."""

    free_in: float
    loaded: Loaded = Loaded()


class Assignment(NamedTuple):
    position: int  # In the queue.
    gpu: str
    start_in: float


class Schedule(NamedTuple):
    assignments: list[Assignment]  # The later ones of a GPU are included.
    too_late: list[int]  # The positions of the prompts whose job ComfyUI will not use.
    end: float


class _Policy(NamedTuple):
    tolerance: float
    keeps_models: bool  # A GPU loads no other files while a later prompt needs its own.


class _Offer(NamedTuple):
    ready_in: float
    gpu: str
    is_new: bool  # Otherwise it is the prompt's present job.


def is_worth_waiting(saved_seconds: float, wait_seconds: float, max_wait: float = MAX_WAIT) -> bool:
    """Returns whether waiting for a result ends a prompt sooner than computing it in ComfyUI."""
    return wait_seconds <= max(0.0, max_wait * saved_seconds)


def assign(comfyui: Slot, queue: Sequence[Entry], gpus: Mapping[str, Slot]) -> Schedule:
    """comfyui has the first turn. Among equal schedules, the first policy's counts, which serves earlier prompts."""
    has_several_models = len({entry.models.files for entry in queue}) > 1
    policies = [_Policy(TOLERANCE, False), _Policy(0.0, False)]
    if has_several_models:
        policies.insert(0, _Policy(TOLERANCE, True))
    schedules = [_assign_by(policy, comfyui, queue, dict(gpus)) for policy in policies]
    return min(schedules, key=lambda candidate: round(candidate.end, 3))


def _assign_by(policy: _Policy, comfyui: Slot, queue: Sequence[Entry], gpus: dict[str, Slot]) -> Schedule:
    assignments = []
    too_late = []
    turn, own_models = comfyui
    last_uses = {entry.models.files: position for position, entry in enumerate(queue) if entry.costs and not entry.job}
    for position, entry in enumerate(queue):
        local_seconds = entry.local_cost[own_models.compare(entry.models)]
        saved_seconds = local_seconds - entry.adoption_seconds
        available = gpus if saved_seconds >= MIN_SAVED_SECONDS else {}
        if policy.keeps_models:
            available = {
                gpu: slot
                for gpu, slot in available.items()
                if slot.loaded.files == entry.models.files or last_uses.get(slot.loaded.files, 0) <= position
            }
        offer = _find_best_offer(entry, available, turn + TOLERANCE * saved_seconds)
        if offer is not None and not _accepts(offer, policy, turn, saved_seconds, queue[position:], gpus):
            offer = None
        if entry.job is not None and (offer is None or offer.is_new):
            too_late.append(position)
            if entry.job.can_stop and entry.job.gpu in gpus and gpus[entry.job.gpu].free_in == entry.job.ready_in:
                gpus[entry.job.gpu] = gpus[entry.job.gpu]._replace(free_in=0.0)
        if offer is None:
            for gpu in entry.home:  # A job for a later prompt must not compete with this one.
                gpus.pop(gpu, None)
            turn += local_seconds
            own_models = entry.models
            continue
        if offer.is_new:
            assignments.append(Assignment(position, offer.gpu, gpus[offer.gpu].free_in))
            gpus[offer.gpu] = Slot(offer.ready_in, entry.models)
        turn = max(turn, offer.ready_in) + entry.adoption_seconds
    return Schedule(assignments, too_late, turn)


def _find_best_offer(entry: Entry, gpus: Mapping[str, Slot], deadline: float) -> _Offer | None:
    """A prompt keeps its job if that meets the deadline, or if no other GPU is clearly sooner."""
    job = entry.job
    if job is not None and job.ready_in <= deadline:
        return _Offer(job.ready_in, job.gpu, is_new=False)
    best_end = math.inf
    best_gpu = None
    for gpu, cost in entry.costs.items():
        if (slot := gpus.get(gpu)) is not None:
            end = slot.free_in + cost[slot.loaded.compare(entry.models)]
            if end < best_end:
                best_end = end
                best_gpu = gpu
    if job is not None and job.ready_in <= (1 + TOLERANCE) * best_end:
        return _Offer(job.ready_in, job.gpu, is_new=False)
    return None if best_gpu is None else _Offer(best_end, best_gpu, is_new=True)


def _accepts(
    offer: _Offer, policy: _Policy, turn: float, saved_seconds: float, rest: Sequence[Entry], gpus: Mapping[str, Slot]
) -> bool:
    """Returns whether ComfyUI uses an offer for the first prompt of rest, instead of computing that prompt."""
    wait_seconds = offer.ready_in - turn
    if wait_seconds <= policy.tolerance * saved_seconds:
        return True
    if not is_worth_waiting(saved_seconds, wait_seconds):
        return False
    if not offer.is_new or offer.gpu in rest[0].home:  # At home, the prompt runs on that GPU in any case.
        return True
    return _ends_with_less_waiting(turn, rest, dict(gpus), MAX_WAIT * saved_seconds)


def _ends_with_less_waiting(turn: float, rest: Sequence[Entry], gpus: dict[str, Slot], max_seconds: float) -> bool:
    """Returns whether ComfyUI waits less than max_seconds in all if it computes no prompt until one that it must."""
    waited_seconds = 0.0
    for entry in rest:
        offer = _find_best_offer(entry, gpus, turn)
        if offer is None:
            break
        if offer.is_new:
            gpus[offer.gpu] = Slot(offer.ready_in, entry.models)
        waited_seconds += max(0.0, offer.ready_in - turn)
        if waited_seconds > max_seconds:
            return False
        turn = max(turn, offer.ready_in) + entry.adoption_seconds
    return True

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Assigns queued prompts to idle GPUs by list scheduling in queue order. It is a pure function of forecasts.

All times are seconds from now. A prompt's turn is the time at which ComfyUI has finished the prompts before it.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence

MIN_SAVED_SECONDS = 0.2  # a shorter sampling does not repay a job
# The following are fractions of the time that a result saves.
TOLERANCE = 0.1  # the error of a forecast: a result that is this late counts as on time
MAX_WAIT = 0.9  # ComfyUI computes a prompt itself if the result is later than this
GUESS_WAIT = 0.5  # the same for a prompt that was begun before Run, because its GPU can begin the next one instead
BLOCKED_WAIT = 0.25  # how long the running prompt waits for a job that holds memory that it needs
# A GPU is slow if it needs more than this multiple of ComfyUI's time. Transfers and noise take an equal GPU to about 1.3.
SLOW = 1.5


@dataclasses.dataclass(frozen=True)
class Entry:
    """The forecasts for one queued prompt."""

    seconds_here: float  # in ComfyUI, without a result
    seconds_after: float  # in ComfyUI, with a result
    seconds_on: Mapping[str, float]  # by the GPUs that may take it
    ready_in: float | None = None  # when the result is complete, if a GPU has taken the prompt
    home: tuple[str, ...] = ()  # the GPUs that ComfyUI uses for it, without a result

    @property
    def seconds_saved(self) -> float:
        return self.seconds_here - self.seconds_after


@dataclasses.dataclass(frozen=True)
class Assignment:
    index: int  # in the queue
    gpu: str
    start_in: float


@dataclasses.dataclass(frozen=True)
class Schedule:
    assignments: list[Assignment]
    too_late: list[int]  # indices of taken prompts that ComfyUI will not wait for


def is_worth_waiting(entry: Entry, seconds: float, max_wait: float = MAX_WAIT) -> bool:
    """Returns whether waiting for a result ends a prompt sooner than computing it in ComfyUI."""
    return seconds <= max(0.0, max_wait * entry.seconds_saved)


def forecast_shared_speedup(forwards: int, slowdowns: Sequence[float]) -> float:
    """Returns how much faster a step is if other GPUs take some of its forwards. slowdowns are their times over ComfyUI's."""
    ends = sorted(count * slowdown for slowdown in (1.0, *slowdowns) for count in range(1, forwards + 1))
    return forwards / ends[forwards - 1]


def assign(first_turn: float, queue: Sequence[Entry], free_in: Mapping[str, float]) -> Schedule:
    """Gives each prompt to the GPU that finishes it first, if that is before its turn.

    free_in has the time at which each GPU becomes idle. The later assignments of a GPU are included, because they move
    the turns of the prompts behind them.
    """
    schedule, free, turn = Schedule([], []), dict(free_in), first_turn
    for index, entry in enumerate(queue):
        ready = entry.ready_in
        if ready is None:
            is_last = sum(later.ready_in is None for later in queue[index:]) <= len(free)
            ends = [(free[gpu] + seconds, gpu) for gpu, seconds in entry.seconds_on.items() if gpu in free]
            timely = [(end, gpu) for end, gpu in ends if end <= turn + _allowed_wait(entry, gpu, is_last)]
            if timely and entry.seconds_saved >= MIN_SAVED_SECONDS:
                ready, gpu = min(timely)
                schedule.assignments.append(Assignment(index, gpu, free[gpu]))
                free[gpu] = ready
        elif not is_worth_waiting(entry, ready - turn):
            schedule.too_late.append(index)
            ready = None
        if ready is None:  # a job for a later prompt must not compete with this one
            free = {gpu: seconds for gpu, seconds in free.items() if gpu not in entry.home}
        turn = turn + entry.seconds_here if ready is None else max(turn, ready) + entry.seconds_after
    return schedule


def _allowed_wait(entry: Entry, gpu: str, is_last: bool) -> float:
    """Returns how late a result may be. At the end of the queue, a GPU cannot take a later prompt instead."""
    if gpu in entry.home:  # the prompt runs there in any case
        return MAX_WAIT * entry.seconds_saved
    if not is_last:
        return TOLERANCE * entry.seconds_saved
    if entry.seconds_on[gpu] <= SLOW * entry.seconds_here:
        return MAX_WAIT * entry.seconds_saved
    return min(TOLERANCE * entry.seconds_on[gpu], MAX_WAIT * entry.seconds_saved)

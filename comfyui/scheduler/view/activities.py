# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Describes what each GPU is doing now, for its row in the tab."""

from __future__ import annotations

import enum
import math
from collections.abc import Callable
from typing import NamedTuple

from ...prompts.plan import Plan
from ..placement import outlook
from ..queued import Queued, Running
from ..retries import stalls
from ..state import State
from ..timing.estimates import TOGETHER
from ..timing.forecast import HERE
from ..timing.pace import Change, Pace
from ..workers.job import Job, Purpose


class Kind(str, enum.Enum):
    CURRENT = "current"  # It computes the running prompt.
    TOGETHER = "together"  # It computes the running prompt with the other GPUs.
    INVITED = "invited"  # It may get a part of the running prompt, of which no step has been answered yet.
    WAITING = "waiting"  # ComfyUI waits while another GPU computes the running prompt.
    QUEUED = "queued"  # It computes a prompt before that prompt's turn.
    NEXT = "next"  # It computes the prompt that Run would queue.
    LOADING = "loading"
    WARM_UP = "warm_up"  # It repeats an ended prompt, to be ready for the next queue.
    TEST = "test"
    FINISHED = "finished"  # It is idle, and its result waits for the prompt's turn.
    PREPARED = "prepared"  # It is idle, and its result waits for Run.


class Activity(NamedTuple):
    kind: Kind
    label: str = ""  # The start of the prompt's text.
    step: int = 0
    steps: int = 0
    seconds_left: float | None = None  # None if it is not known.


class Copy(NamedTuple):
    """The progress of the model files that a PC is copying."""

    node: str
    copied_bytes: int
    total_bytes: int
    seconds_left: float = 0.0  # 0 if it is not known.
    failure: str = ""  # A clause such as "attic could not copy the model", if the copy has stopped.
    error: str = ""

    def describe(self) -> str:
        """Returns a clause."""
        if self.failure:
            return f"{self.failure}: {self.error}"
        time_left = f", about {describe_time_left(self.seconds_left)}" if self.seconds_left else ""
        return f"{self.node} is copying the models: {100 * self.copied_bytes // self.total_bytes} %{time_left}"


def describe_time_left(seconds: float) -> str:
    return f"{seconds / 60:.0f} min left" if seconds >= 90 else f"{max(1, math.ceil(seconds))} s left"


def find_activities(state: State, find_label: Callable[[Queued], str]) -> dict[str, Activity]:
    """Returns the activities by GPU name. HERE is ComfyUI's own GPU. A GPU without work or a result has no entry."""
    idle_kinds = ((job.gpu, Kind.LOADING if job.purpose is Purpose.PRELOAD else Kind.TEST) for job in state.tests)
    activities = {gpu: Activity(kind) for gpu, kind in idle_kinds}
    # A later entry replaces an earlier one, so a GPU's present work wins over its finished work.
    for job in sorted(state.jobs.values(), key=lambda job: (not job.is_done, not job.is_delivering)):
        if kind := _classify(state, job):
            activities[job.gpu] = _describe_job(state, job, kind, find_label(job.item))
    if state.running is not None:
        activities |= _describe_running(state, state.running, find_label(state.running.item))
    elif state.is_executing:
        activities[HERE] = Activity(Kind.CURRENT)
    stalled = list_stalled_gpus(state)  # Their rows show that failure instead.
    return {gpu: activity for gpu, activity in activities.items() if gpu not in stalled}


def list_stalled_gpus(state: State) -> list[str]:
    """Returns the GPUs whose child or agent has stopped making progress."""
    return list(filter(None, (*stalls.list_stalled_gpus(state), stalls.find_stalled_agent(state))))


def _classify(state: State, job: Job) -> Kind | None:
    is_current = state.running is not None and state.running.item.plan.key == job.plan.key
    is_queued = any(item.plan.key == job.plan.key for item in state.window)
    if job.is_done:
        if not job.has_sampled or is_current:
            return None
        return Kind.PREPARED if state.is_guess(job) else Kind.FINISHED if is_queued else None
    if job.is_loading or job.pace.change is Change.FILES and not job.pace.done and not is_current:
        return Kind.LOADING
    if state.is_guess(job):
        return Kind.NEXT
    if job.purpose is Purpose.WARM_UP and not is_queued and not (state.running and state.running.job is job):
        return Kind.WARM_UP
    return Kind.CURRENT if is_current else Kind.QUEUED


def _describe_job(state: State, job: Job, kind: Kind, label: str) -> Activity:
    if job.is_done or kind is Kind.LOADING:
        return Activity(kind, label)
    seconds_left = state.ready_in(job) if _has_forecast(state, job.plan, job.gpu, job.pace) else None
    return Activity(kind, label, job.pace.done, job.pace.count_steps(job.plan), seconds_left)


def _has_forecast(state: State, plan: Plan, gpu: str, pace: Pace) -> bool:
    """Returns False before the GPU has been timed with this model, and while a step is overdue."""
    is_timed = pace.is_timed or state.forecast.is_measured(plan, gpu)
    return is_timed and state.now - pace.last_report <= stalls.find_limit(state, plan, gpu, pace, stalls.Grace.AHEAD)


def _describe_running(state: State, running: Running, label: str) -> dict[str, Activity]:
    """A GPU that computes the running prompt as a job is left to that job."""
    plan = running.item.plan
    if plan.is_empty:
        return {HERE: Activity(Kind.CURRENT, label)}
    job = running.job if running.is_placed else state.jobs.get(plan.key)
    if job is not None and not job.is_done:
        return {HERE: Activity(Kind.WAITING, label)}
    if running.gpu_loss or running.taken_job is not None and running.job is None:  # ComfyUI has taken over.
        return {HERE: Activity(Kind.CURRENT, label)}
    place = running.gpu or running.chosen_gpu or running.route.place
    seconds_left = outlook.forecast_first_turn(state) if _has_forecast(state, plan, place, running.pace) else None
    activity = Activity(Kind.CURRENT, label, running.pace.done, running.pace.count_steps(plan), seconds_left)
    if job is not None:  # ComfyUI only takes over the finished steps.
        return {HERE: activity}
    if partners := [job for job in running.partner_jobs.values() if not job.is_done]:
        gpus = [job.gpu for job in partners]
        if not all(job.pace.done or job.gpu in running.list_members() for job in partners):
            return {HERE: activity, **dict.fromkeys(gpus, Activity(Kind.INVITED, label))}
        return dict.fromkeys((HERE, *gpus), activity._replace(kind=Kind.TOGETHER))
    if place == TOGETHER:
        members = sorted(running.list_members())
        if not members:
            invited = running.route.members or (HERE, *state.household.others)
            return {HERE: Activity(Kind.WAITING, label), **dict.fromkeys(invited, Activity(Kind.INVITED, label))}
        shared = activity._replace(kind=Kind.TOGETHER if len(members) > 1 else Kind.CURRENT)
        return {HERE: Activity(Kind.WAITING, label), **dict.fromkeys(members, shared)}
    if place != HERE:
        return {HERE: Activity(Kind.WAITING, label), place: activity}
    return {HERE: activity}

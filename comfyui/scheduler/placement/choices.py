# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Chooses which jobs start, and which ones are cancelled."""

from __future__ import annotations

import collections
from collections.abc import Collection
from typing import NamedTuple

from ...prompts.plan import Plan
from ..queued import Queued
from ..state import State
from ..timing import route_times
from ..workers import jobs
from ..workers.job import Purpose
from . import outlook
from .schedule import Schedule

REVIEW_SECONDS = 2.0  # The search for late jobs runs this often while all GPUs are busy.
MAX_ANSWER_BYTES = 4 << 30  # No job starts while all jobs together have as much.


class Start(NamedTuple):
    item: Queued
    gpu: str
    purpose: Purpose
    reason: str


def start_jobs(state: State) -> None:
    """Gives each idle GPU its best work, and cancels the jobs that are in the way of that."""
    if sum(job.answer_bytes for job in state.jobs.values()) >= MAX_ANSWER_BYTES:
        return
    with_child = outlook.list_with_child(state)
    if _needs_schedule(state, with_child):
        state.next_review = state.now + REVIEW_SECONDS
        planned = outlook.make_schedule(state, needs_inputs=True)
        due = {each.gpu: state.window[each.position] for each in reversed(planned.assignments) if not each.start_in}
        _make_way(state, planned, due)
        assigned = [state.window[each.position] for each in planned.assignments]
        for gpu in state.list_idle():
            if _is_reserved(state, gpu):
                continue
            child = state.pool.choose_child(gpu)
            if child is None:
                continue
            if gpu in due:
                start: Start | None = Start(due[gpu], gpu, Purpose.QUEUED, "it is forecast to shorten the queue")
            else:
                start = choose_other_work(state, gpu, assigned, due.values())
            if start is not None and not state.has_job(start.item):
                jobs.start(state, start.item, gpu, child, start.purpose, start.reason)
    _repeat_latest(state)


def _is_reserved(state: State, gpu: str) -> bool:
    """Returns whether the running prompt needs a GPU. A route's GPU is free again once that prompt has had its job."""
    running = state.running
    if running is None:
        return False
    if running.route.team is not None and gpu in running.route.team.list_gpus():
        return True
    if running.route.gpu == gpu:
        return not running.has_had_chosen_job
    return running.chosen_gpu == gpu


def _would_slow_loading(state: State, plan: Plan, gpu: str) -> bool:
    """Returns whether a GPU needs copies of files while ComfyUI loads its own. Hashing and sending would delay that."""
    if state.running is None or not state.running.loads_own_files:
        return False
    estimate = route_times.find_estimates(state, route_times.make_subject(state, plan)).by_place.get(gpu)
    return estimate is not None and estimate.copy_seconds > 0


def _needs_schedule(state: State, gpus: Collection[str]) -> bool:
    """A schedule takes about a millisecond of the interpreter, which ComfyUI's sampler also needs."""
    working = {job.gpu for job in state.list_computing_jobs() if not state.is_guess(job)}
    return bool(gpus) and (not working.issuperset(gpus) or state.now >= state.next_review)


def _make_way(state: State, planned: Schedule, due: dict[str, Queued]) -> None:
    """Cancels a job only if its GPU or its prompt is needed now, because even a late job measures its GPU."""
    late_items = [state.window[position] for position in planned.too_late]
    for job in state.list_computing_jobs():
        if job.gpu in due and state.is_guess(job):
            jobs.drop(state, job, "a queued prompt needs its GPU")
        elif job.gpu in due and any(item.plan.key == job.plan.key for item in late_items):
            jobs.drop(state, job, "it is late, and its GPU can finish a later prompt in time")
    for gpu, item in due.items():
        job_elsewhere = state.jobs.get(item.plan.key)
        if job_elsewhere is not None and gpu in state.list_idle():
            jobs.drop(state, job_elsewhere, f"{gpu} is forecast to finish its prompt sooner")


def choose_other_work(
    state: State, gpu: str, assigned: Collection[Queued], due: Collection[Queued], needs_inputs: bool = True
) -> Start | None:
    """Returns work for a GPU that the schedule leaves idle. assigned and due are the prompts of the other GPUs.

    Such work costs ComfyUI nothing, because ComfyUI waits only for a job that is known to be sooner. It is for the
    latest possible prompt, which leaves the most time.
    """
    sampled = state.latest.plan.sampler_digests if state.latest else frozenset()

    def is_free(item: Queued) -> bool:
        if item in due or state.has_job(item) or not state.is_eligible(item) or item.plan.sampler_digests <= sampled:
            return False
        may_start = state.may_serve(item, gpu) and not state.has_slow_adoption(item.plan)
        return may_start and (not needs_inputs or state.has_inputs(item))

    waiting = state.list_waiting()
    cold = [item for item in reversed(waiting) if not state.switch.is_warm(item.plan, gpu) and is_free(item)]
    if cold:
        demand = collections.Counter(item.plan.files for item in cold)
        item = max(cold, key=lambda each: demand[each.plan.files])
        start = Start(item, gpu, Purpose.WARM_UP, "it has yet to load the models of a queued prompt")
        return None if _would_slow_loading(state, item.plan, gpu) else start
    for item in reversed(waiting):
        repeats_sampler = any(digest not in state.held for digest in item.plan.sampler_digests & sampled)
        if item not in assigned and not repeats_sampler and _needs_trial(state, item.plan, gpu) and is_free(item):
            return Start(item, gpu, Purpose.TRIAL, "it seems too slow, but that is not certain")
    guess = state.guess
    if guess is None or not is_free(guess):
        return None
    purpose = Purpose.GUESS if state.switch.is_warm(guess.plan, gpu) else Purpose.WARM_UP
    return Start(guess, gpu, purpose, "it prepares the next image")


def _needs_trial(state: State, plan: Plan, gpu: str) -> bool:
    """Only a job measures a GPU, so one slow job, as during a copy or a game, would otherwise be its last."""
    if not state.pool.find_loaded(gpu, state.epoch).files:
        return True  # Its loading may exceed every short queue, so it must begin in one of them.
    return not state.forecast.is_certain(state.now, plan, gpu)


def _repeat_latest(state: State) -> None:
    """Has one GPU after another repeat the latest prompt while no other one waits."""
    if state.latest is None or state.has_job(state.latest):
        return
    for gpu in filter(state.needs_idle_warm_up, state.household.others):
        if child := state.pool.choose_child(gpu):
            jobs.start(state, state.latest, gpu, child, Purpose.WARM_UP, "it prepares for the next queue")
            return

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Turns the state into the input of schedule.py: when each GPU is free, and what each queued prompt costs there."""

from __future__ import annotations

from collections.abc import Collection

from ...prompts.plan import Plan
from ..queued import Queued
from ..retries import stalls
from ..retries.backoffs import Attempt, Scope
from ..state import State
from ..timing.forecast import HERE, Cost
from ..timing.pace import Loaded
from ..workers.job import Job
from . import schedule, situations
from .schedule import Entry, Schedule, Slot, Underway


def make_schedule(state: State, needs_inputs: bool) -> Schedule:
    """Schedules the window. Without needs_inputs, it assumes that ComfyUI computes the missing data in time."""
    slots = _list_slots(state, list_with_child(state))
    comfyui = Slot(forecast_first_turn(state), state.own_models)
    return schedule.assign(comfyui, _make_entries(state, slots, needs_inputs), slots)


def choose_gpu_at_turn(state: State, item: Queued) -> str | None:
    """Returns the idle GPU that should take the prompt that is about to begin, or None if ComfyUI should."""
    slots = _list_slots(state, [gpu for gpu in state.household.others if state.pool.find_own(gpu)])
    first = _route_entry(state, item, _make_entry(state, item.plan, slots))
    entries = [first, *_make_entries(state, slots, needs_inputs=True)]
    planned = schedule.assign(Slot(0.0, state.own_models), entries, slots)
    return next((each.gpu for each in planned.assignments if each.position == 0 and not each.start_in), None)


def _make_entries(state: State, slots: Collection[str], needs_inputs: bool) -> list[Entry]:
    plans = {(item.plan.kind, item.plan.weights): item.plan for item in state.window}
    templates = {work: _make_entry(state, plan, slots) for work, plan in plans.items()}
    waiting = set(state.list_waiting())
    sampled = set(state.latest.plan.sampler_digests if state.latest else ())
    entries = []
    for item in state.window:
        digests = item.plan.sampler_digests
        entry = _route_entry(state, item, templates[item.plan.kind, item.plan.weights])
        job = state.jobs.get(item.plan.key)
        if digests <= sampled:  # ComfyUI's cache will have them.
            seconds = entry.adoption_seconds
            entries.append(entry._replace(local_cost=Cost(seconds, seconds, seconds), costs={}, home=()))
            continue
        is_free = item in waiting and state.is_eligible(item) and not (job and job.is_done)
        if is_free and needs_inputs:
            shares_pending_sampler = any(digest in sampled and digest not in state.held for digest in digests)
            is_free = not shares_pending_sampler and state.has_inputs(item)
        if job is not None or not is_free:
            costs = {gpu: cost for gpu, cost in entry.costs.items() if is_free and job is not None and gpu != job.gpu}
            entry = entry._replace(costs=costs, job=_describe_job(state, job))
        if item is state.window[-1] and (gain := _forecast_shared_gain(state, item)):
            entry = entry._replace(local_cost=Cost(*(max(0.0, seconds - gain) for seconds in entry.local_cost)))
        entries.append(entry)
        sampled |= digests
    return entries


def _forecast_shared_gain(state: State, item: Queued) -> float:
    """Returns the seconds that idle GPUs would save the window's last prompt by sharing its steps."""
    if len(state.window) < state.queue_length or len(state.window) == 1 and state.has_seemed_last:
        return 0.0
    situation = situations.describe(state, item)
    sharing = situation.sharing
    here = situation.options[HERE].timing
    if sharing is None or here is None or sharing.cold_gpu or situation.pin is not None:
        return 0.0
    return here.seconds - sharing.timing.seconds


def _make_entry(state: State, plan: Plan, gpus: Collection[str]) -> Entry:
    """Returns the entry of a prompt that has no job, and that any GPU with its files may take."""
    warm = (gpu for gpu in state.household.others if gpu in gpus and state.switch.is_warm(plan, gpu))
    return Entry(
        local_cost=state.forecast.cost(plan, HERE),
        adoption_seconds=state.forecast.adoption_seconds(plan),
        costs={gpu: state.forecast.cost(plan, gpu) for gpu in warm if state.may_take(plan, gpu)},
        models=Loaded.of(plan),
    )


def _route_entry(state: State, item: Queued, entry: Entry) -> Entry:
    """Adapts the entry of a prompt that another GPU computes in ComfyUI's place if it has no job."""
    home = state.find_home(item)
    if home == HERE:
        return entry
    costs = {gpu: cost for gpu, cost in entry.costs.items() if state.may_serve(item, gpu)}
    return entry._replace(local_cost=state.forecast.cost(item.plan, home), costs=costs, home=(home,))


def _describe_job(state: State, job: Job | None) -> Underway | None:
    """A job is not stopped for lateness before it is timed, because its first steps may be slow only once."""
    if job is None or job.is_loading and stalls.has_stalled(state, job):
        return None
    can_stop = job.pace.is_timed and not job.is_done and not job.is_delivering
    return Underway(job.gpu, state.ready_in(job), can_stop)


def _list_slots(state: State, gpus: Collection[str]) -> dict[str, Slot]:
    """A job for the prompt that Run would queue counts as free time, because real work goes first."""
    slots = {}
    for gpu in gpus:
        wait_seconds = state.backoffs.wait_seconds(Scope(Attempt.ANY_JOB, gpu))
        slots[gpu] = Slot(wait_seconds, state.pool.find_loaded(gpu, state.epoch))
    for job in state.list_computing_jobs():
        if job.is_loading:
            slots.pop(job.gpu, None)
        elif job.gpu in slots and not state.is_guess(job):
            slots[job.gpu] = Slot(state.ready_in(job), Loaded.of(job.plan))
    return slots


def list_with_child(state: State) -> list[str]:
    """Returns the spare GPUs whose child is ready, or already has a job."""
    children = ((gpu, state.pool.find_own(gpu)) for gpu in sorted(state.list_spare()))
    return [gpu for gpu, child in children if child is not None and (child.is_ready or child.job is not None)]


def forecast_first_turn(state: State) -> float:
    """Returns the time until the running prompt ends."""
    running = state.running
    if running is None:
        return 0.0
    plan = running.item.plan
    if plan.is_empty and state.latest is not None:  # Its duration is unknown.
        return state.forecast.seconds(state.latest.plan, HERE)
    job = running.job if running.is_placed else state.jobs.get(plan.key)
    if job is not None:
        return max(state.ready_in(job), state.forecast.adoption_seconds(plan) - (state.now - running.pace.start))
    return state.forecast.remaining(state.now, plan, running.gpu or running.route.gpu, running.pace)

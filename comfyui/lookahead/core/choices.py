# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Chooses which jobs start, and which ones are cancelled."""

from __future__ import annotations

from typing import NamedTuple

from ...prompts.plan import Mode, Plan
from . import failures, jobs, schedule
from .forecast import HERE
from .job import Purpose
from .queued import Queued
from .state import State

MIN_TRIAL_PROMPTS = 3  # So many must wait, because a slower GPU is normally idle during the last ones.
MAX_ANSWER_BYTES = 4 << 30  # No job starts while all jobs together have as much.


class Start(NamedTuple):
    item: Queued
    gpu: str
    purpose: Purpose
    reason: str


def choose_starts(state: State) -> list[Start]:
    """Cancels the jobs that ComfyUI will not wait for, and returns those to start now, the most urgent first."""
    if state.workflows.latest.is_blocked or sum(job.answer_bytes for job in state.jobs.values()) >= MAX_ANSWER_BYTES:
        return []
    planned = make_schedule(state, needs_inputs=True) if state.list_spare() else schedule.Schedule([], [])
    assigned = {assignment.gpu for assignment in planned.assignments}
    for job in [state.jobs[state.window[index].plan.key] for index in planned.too_late]:
        if job.purpose is not Purpose.TRIAL or job.gpu in assigned:
            jobs.drop(state, job, "it is forecast to end after its prompt's turn")
    due = {each.gpu: state.window[each.index] for each in reversed(planned.assignments) if not each.start_in}
    for job in state.list_active_jobs():
        if job.gpu in due and state.is_guess(job):
            jobs.drop(state, job, "a queued prompt needs its GPU")
    starts: list[Start] = []
    for gpu in state.list_idle():
        taken = [start.item for start in starts] + list(due.values())
        if gpu in due:
            starts.append(Start(due[gpu], gpu, Purpose.QUEUED, "it is forecast to end in time"))
        elif start := _choose_other_work(state, gpu, taken, planned):
            starts.append(start)
    if not starts and state.latest is not None and not state.has_job(state.latest):
        cold = [gpu for gpu in state.household.others if state.needs_idle_warm_up(gpu)]
        starts = [Start(state.latest, gpu, Purpose.WARM_UP, "it prepares for the next queue") for gpu in cold[:1]]
    return sorted(starts, key=lambda start: start.purpose is not Purpose.QUEUED)


def _choose_other_work(state: State, gpu: str, taken: list[Queued], planned: schedule.Schedule) -> Start | None:
    """A GPU that may lack the files, or seems too slow, gets the prompt with the latest turn, or else the next image."""
    sampled = state.latest.plan.sampler_digests if state.latest else set()

    def is_free(item: Queued) -> bool:
        if item in taken or state.has_job(item) or item.plan.sampler_digests <= sampled:
            return False
        is_candidate = gpu in state.find_candidates(item.plan).all_seconds and state.may_try(item.plan, gpu)
        return is_candidate and state.is_eligible(item) and state.has_inputs(item)

    def needs_warm_up(item: Queued) -> bool:
        if state.shortage and any(state.switch.is_warm(item.plan, other) for other in state.household.others):
            return False  # It would take the child of a GPU that can sample now.
        is_latest = state.latest is not None and item.plan.models == state.latest.plan.models
        return is_latest and not state.switch.is_warm(item.plan, gpu)

    for item in reversed(state.list_waiting()):
        if needs_warm_up(item) and is_free(item):
            return Start(item, gpu, Purpose.WARM_UP, "it has yet to load the models")
    if (trial := find_trial(state, gpu, planned)) and is_free(trial):
        return Start(trial, gpu, Purpose.TRIAL, "its speed is measured again")
    guess = state.guess
    if guess is None or not is_free(guess) or _could_share_running(state) or state.has_slow_replay(guess.plan):
        return None
    purpose = Purpose.GUESS if state.switch.is_warm(guess.plan, gpu) else Purpose.WARM_UP
    return Start(guess, gpu, purpose, "it prepares the next image")


def list_early_copies(state: State) -> list[tuple[Plan, str]]:
    """Returns the workflows and GPUs whose warm-up would start now if a child were idle."""
    latest = state.latest
    if latest is None or latest.plan.mode is not Mode.OTHER_PCS:
        return []
    if state.pool.list_idle() or state.failures.is_stopped(failures.CHILD):
        return []
    plan = latest.plan
    is_queued = any(item.plan.models == plan.models and state.is_eligible(item) for item in state.list_waiting())
    cold = (gpu for gpu in state.list_idle_others() if not state.switch.is_warm(plan, gpu) and state.may_try(plan, gpu))
    return [(plan, gpu) for gpu in cold if is_queued or state.needs_idle_warm_up(gpu)]


def find_trial(state: State, gpu: str, planned: schedule.Schedule) -> Queued | None:
    """Returns the last prompt that no other GPU will take, if an idle GPU should be measured again."""
    waiting = state.list_waiting()
    assigned = [state.window[assignment.index] for assignment in planned.assignments]
    free = (item for item in reversed(waiting) if item not in assigned and not state.has_job(item))
    item = next(filter(state.is_eligible, free), None)
    if item is None or len(waiting) < MIN_TRIAL_PROMPTS or item.plan.mode is not Mode.OTHER_PCS or state.shortage:
        return None
    plan = item.plan
    forecast = state.forecast
    if state.has_slow_replay(plan) or forecast.has_recent_trial(plan, gpu) or not state.switch.is_warm(plan, gpu):
        return None
    return item if forecast.seconds(plan, gpu) > schedule.SLOW * forecast.seconds(plan, HERE) else None


def make_schedule(state: State, needs_inputs: bool) -> schedule.Schedule:
    """A job for the prompt that Run would queue counts as free time, because real work goes first."""
    forecast = state.forecast
    waiting = state.list_waiting()
    free_in = {gpu: state.setbacks.wait_seconds(state.now, gpu) for gpu in state.list_spare()}
    for job in state.list_active_jobs():
        if job.is_loading:
            free_in.pop(job.gpu, None)
        elif job.gpu in free_in and not state.is_guess(job):
            free_in[job.gpu] = state.ready_in(job)
    sampled = state.latest.plan.sampler_digests if state.latest else set()
    entries = []
    for item in state.window:
        plan = item.plan
        replay_seconds = forecast.seconds_after(plan)
        if plan.sampler_digests <= sampled:  # ComfyUI's cache will have them.
            entries.append(schedule.Entry(replay_seconds, replay_seconds, {}))
            continue
        own_job = state.jobs.get(plan.key)
        shares_pending_sampler = needs_inputs and bool(plan.sampler_digests & sampled - state.held.keys())
        is_free = own_job is None and not shares_pending_sampler and item in waiting and state.is_eligible(item)
        is_free = is_free and (not needs_inputs or state.has_inputs(item))
        candidates = state.find_candidates(plan)
        usable = (gpu for gpu in candidates.all_seconds if is_free and gpu in free_in and state.switch.is_warm(plan, gpu))
        ready_in = state.ready_in(own_job) if own_job and not own_job.is_loading else None
        seconds_on = {gpu: forecast.seconds(plan, gpu) for gpu in usable if state.may_try(plan, gpu)}
        entries.append(schedule.Entry(forecast.seconds(plan, HERE), replay_seconds, seconds_on, ready_in, candidates.home))
        sampled |= plan.sampler_digests
    return schedule.assign(forecast_first_turn(state), entries, free_in)


def forecast_first_turn(state: State) -> float:
    """Returns the time until the running prompt ends."""
    running = state.running
    if running is None:
        return 0.0
    plan = running.item.plan
    if plan.is_empty and state.latest is not None:  # Its duration is unknown.
        return state.forecast.seconds(state.latest.plan, HERE)
    if running.job is not None:
        return max(state.ready_in(running.job), state.forecast.seconds_after(plan) - (state.now - running.pace.start))
    return state.forecast.remaining(state.now, plan, HERE, running.pace)


def reserve_home(state: State) -> None:
    """Cancels the jobs on the GPUs with which ComfyUI is about to compute the running prompt."""
    state.workflows.own = state.workflows.latest
    used = {*state.candidates.home, state.running.gpu if state.running else ""}
    for job in state.list_active_jobs():
        if job.gpu in used or state.is_guess(job) and _could_share_running(state):
            jobs.drop(state, job, "the running prompt needs its GPU")


def _could_share_running(state: State) -> bool:
    """Returns whether the running prompt has forwards for a second replica, which a guess must not take from it."""
    plan = state.running.item.plan if state.running and state.running.job is None else Plan()
    return plan.mode is not Mode.OTHER_PCS and plan.forwards_per_step > 1


def yield_to_running(state: State) -> None:
    """Cancels the jobs that hold up the running prompt, which may need their memory or a new plan."""
    if not state.workflows.latest.is_blocked:
        return
    for job in state.list_active_jobs():
        if state.ready_in(job) > schedule.BLOCKED_WAIT * state.forecast.seconds(job.plan, HERE):
            jobs.fail(state, job, "holds memory or a plan that the running prompt needs")

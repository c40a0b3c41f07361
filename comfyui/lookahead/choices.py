# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Chooses which jobs start, which ones ComfyUI waits for, and which ones are cancelled. The caller holds the lock."""

from __future__ import annotations

from typing import NamedTuple

from ..prompts.plan import Mode, Plan
from . import answers, failures, schedule
from .forecast import HERE, Pace
from .old_state import State
from .pool import Job, Purpose
from .queued import Queued, Running

MIN_TRIAL_PROMPTS = 3  # that wait; a slower PC is normally idle during the last ones


class Start(NamedTuple):
    item: Queued
    machine: str
    purpose: Purpose = Purpose.QUEUED


def choose_starts(state: State) -> list[Start]:
    """Cancels the jobs that ComfyUI will not wait for, and returns those to start now."""
    if state.workflows.latest.is_blocked or sum(job.answers.size for job in state.jobs.values()) >= answers.MAX_BYTES:
        return []
    planned = make_schedule(state, needs_inputs=True) if state.list_spare() else schedule.Schedule([], [])
    assigned = {a.machine for a in planned.assignments}
    for job in (state.jobs[state.window[index].plan.key] for index in planned.too_late):
        if job.purpose is not Purpose.TRIAL or job.machine in assigned:
            state.drop(job)
    due = {a.machine: state.window[a.index] for a in reversed(planned.assignments) if not a.start_in}
    for job in [job for job in state.jobs.values() if not job.is_done and job.machine in due and state.is_guess(job)]:
        state.drop(job)
    starts: list[Start] = []
    for machine in state.list_idle():
        taken = [start.item for start in starts] + list(due.values())
        start = Start(due[machine], machine) if machine in due else _choose_other_work(state, machine, taken, planned)
        starts += filter(None, [start])
    if not starts and state.latest is not None and not state.has_job(state.latest):
        starts = [Start(state.latest, pc, Purpose.WARM_UP) for pc in state.household.others if state.needs_idle_warm_up(pc)][:1]
    return sorted(starts, key=lambda start: start.purpose is not Purpose.QUEUED)[: state.pool.idle_count]


def _choose_other_work(state: State, machine: str, taken: list[Queued], planned: schedule.Schedule) -> Start | None:
    """A PC that may lack the files, or seems too slow, gets the prompt with the latest turn. Otherwise it prepares the next image."""
    sampled = state.latest.plan.sampler_digests if state.latest else set()

    def is_free(item: Queued) -> bool:
        is_new = item not in taken and not state.has_job(item) and not item.plan.sampler_digests <= sampled
        if not state.may_try(item.plan, machine):
            return False
        return is_new and state.is_eligible(item) and machine in state.find_machines(item.plan).all_seconds and state.has_inputs(item)

    def needs_warm_up(item: Queued) -> bool:
        if state.shortage and any(state.switch.is_warm(item.plan, pc) for pc in state.household.others):
            return False  # it would take the child of a PC that can sample now
        return state.latest is not None and item.plan.models == state.latest.plan.models and not state.switch.is_warm(item.plan, machine)

    for item in reversed(state.list_waiting()):
        if needs_warm_up(item) and is_free(item):
            return Start(item, machine, Purpose.WARM_UP)
    if (trial := _find_trial(state, machine, planned)) and is_free(trial):
        return Start(trial, machine, Purpose.TRIAL)
    if state.guess is None or not is_free(state.guess) or _could_share_running(state) or state.has_slow_replay(state.guess.plan):
        return None
    return Start(state.guess, machine, Purpose.GUESS if state.switch.is_warm(state.guess.plan, machine) else Purpose.WARM_UP)


def list_early_copies(state: State) -> list[tuple[Plan, str]]:
    """Returns the workflows and PCs whose warm-up would start now if a child were idle. Their files are copied meanwhile."""
    latest = state.latest
    if latest is None or latest.plan.mode is not Mode.OTHER_PCS or state.pool.idle_count or state.failures.is_stopped(failures.CHILD):
        return []
    is_queued = any(item.plan.models == latest.plan.models and state.is_eligible(item) for item in state.list_waiting())
    cold = (pc for pc in state.list_idle_others() if not state.switch.is_warm(latest.plan, pc) and state.may_try(latest.plan, pc))
    return [(latest.plan, pc) for pc in cold if is_queued or state.needs_idle_warm_up(pc)]


def _find_trial(state: State, machine: str, planned: schedule.Schedule) -> Queued | None:
    """Returns the last prompt that no other PC will take, if an idle PC should be measured again.

    Only a job measures a PC, so one slow job, as during a copy or a game, would otherwise prevent all further ones.
    """
    waiting, assigned = state.list_waiting(), [state.window[a.index] for a in planned.assignments]
    item = next((item for item in reversed(waiting) if item not in assigned and not state.has_job(item) and state.is_eligible(item)), None)
    if item is None or len(waiting) < MIN_TRIAL_PROMPTS or item.plan.mode is not Mode.OTHER_PCS or state.shortage:
        return None
    found, forecast = item.plan, state.forecast
    if state.has_slow_replay(found) or forecast.has_recent_trial(found, machine) or not state.switch.is_warm(found, machine):
        return None
    return item if forecast.seconds(found, machine) > schedule.SLOW * forecast.seconds(found, HERE) else None


def make_schedule(state: State, needs_inputs: bool) -> schedule.Schedule:
    """A job for the prompt that Run would queue counts as free time, because real work goes first."""
    now, entries, waiting = state.clock(), [], state.list_waiting()
    free_in = {pc: state.setbacks.wait_seconds(now, pc) for pc in state.list_spare()}
    for job in state.jobs.values():
        if job.is_loading:
            free_in.pop(job.machine, None)
        elif not job.is_done and job.machine in free_in and not state.is_guess(job):
            free_in[job.machine] = state.ready_in(job)
    sampled = state.latest.plan.sampler_digests if state.latest else set()
    for item in state.window:
        found, after, own = item.plan, state.forecast.seconds_after(item.plan), state.jobs.get(item.plan.key)
        if found.sampler_digests <= sampled:  # ComfyUI's cache will have them
            entries.append(schedule.Entry(after, after, {}))
            continue
        shares_sampler = needs_inputs and bool(found.sampler_digests & sampled - state.held.keys())  # that has yet to run
        is_free = own is None and not shares_sampler and item in waiting and state.is_eligible(item)
        is_free = is_free and (not needs_inputs or state.has_inputs(item))
        machines = state.find_machines(found)
        usable = (pc for pc in machines.all_seconds if is_free and pc in free_in and state.switch.is_warm(found, pc))
        ready_in = state.ready_in(own) if own and not own.is_loading else None
        seconds_on = {pc: state.forecast.seconds(found, pc) for pc in usable if state.may_try(found, pc)}
        entries.append(schedule.Entry(state.forecast.seconds(found, HERE), after, seconds_on, ready_in, machines.home))
        sampled |= found.sampler_digests
    return schedule.assign(_forecast_first_turn(state), entries, free_in)


def _forecast_first_turn(state: State) -> float:
    if state.running is None:
        return 0.0
    found, now = state.running.item.plan, state.clock()
    if found.is_empty and state.latest is not None:  # its duration is unknown
        return state.forecast.seconds(state.latest.plan, HERE)
    if job := state.running.job:
        return max(state.ready_in(job), state.forecast.seconds_after(found) - (now - state.running.pace.start))
    return state.forecast.remaining(now, found, HERE, state.running.pace)


def is_worth_waiting(state: State, job: Job, max_wait: float) -> bool:
    """Returns whether the running prompt ends sooner by waiting for its job."""
    now, found = state.clock(), job.plan
    if job.is_done or state.forecast.is_stalled(now, found, job.machine, job.pace):
        return False
    entry = schedule.Entry(state.forecast.seconds(found, HERE), state.forecast.seconds_after(found), {})
    waited = state.running.replay.waited_seconds if state.running and state.running.replay else 0.0
    return schedule.is_worth_waiting(entry, state.ready_in(job), max_wait) and waited <= 2 * entry.seconds_here


def reserve_home(state: State) -> None:
    """Cancels the jobs on the PCs with which ComfyUI is about to compute the running prompt."""
    state.workflows.own, replay = state.workflows.latest, state.running.replay if state.running else None
    used = {*state.machines.home, replay.machine if replay else ""}
    for job in [job for job in state.jobs.values() if not job.is_done]:
        if job.machine in used or state.is_guess(job) and _could_share_running(state):
            state.drop(job)


def _could_share_running(state: State) -> bool:
    """Returns whether the running prompt has forwards for a second replica, which a guess must not take from it."""
    found = state.running.item.plan if state.running and state.running.job is None else Plan()
    return found.mode is not Mode.OTHER_PCS and found.forwards_per_step > 1


def yield_to_running(state: State) -> None:
    """Cancels the jobs that hold up the running prompt, which may need their memory or a new plan."""
    if not state.workflows.latest.is_blocked:
        return
    for job in [job for job in state.jobs.values() if not job.is_done]:
        if state.ready_in(job) > schedule.BLOCKED_WAIT * state.forecast.seconds(job.plan, HERE):
            state.fail(job, "holds memory or a plan that the running prompt needs")


def find_usable_job(state: State, running: Running) -> Job | None:
    """Returns the running prompt's job, if replaying it is sooner than computing the prompt."""
    job = state.jobs.get(running.item.plan.key)
    if job is None or state.has_slow_replay(job.plan):
        return None
    if job.has_sampled:
        return job
    max_wait = schedule.GUESS_WAIT if job.purpose is Purpose.GUESS else schedule.MAX_WAIT
    if job.plan.mode is Mode.OTHER_PCS:
        return job if job.pace.done and is_worth_waiting(state, job, max_wait) else None
    can_continue_here = bool(job.answers) and not job.has_other_class
    return job if can_continue_here or is_worth_waiting(state, job, max_wait) else None


def is_sooner_here(state: State, job: Job) -> bool:
    if not all(job.plan.classes[node].is_pure or node in job.plan.moves for node, _ in job.plan.objects):
        return False  # a node that builds a model would run again, and may have caused the miss by counting
    pace = state.running.pace if state.running else Pace(0.0)
    left = 1 - pace.done / max(1, pace.count_steps(job.plan))
    return left * state.forecast.seconds(job.plan, job.machine) > schedule.SLOW * state.forecast.seconds(job.plan, HERE)


def find_missing_inputs(state: State) -> list[Queued]:
    """Returns the prompts that a PC could start during the running one, if ComfyUI computed their inputs now."""
    if not any(item.plan.inputs for item in state.window) or not state.pool.ready_count:
        return []
    before = (1 - schedule.TOLERANCE) * _forecast_first_turn(state)
    planned, idle = make_schedule(state, needs_inputs=False), state.list_idle()
    items = [state.window[a.index] for a in planned.assignments if a.start_in < before]
    items += filter(None, (_find_trial(state, pc, planned) for pc in idle if all(a.machine != pc for a in planned.assignments)))
    if not before:  # nothing is measured yet
        items += list(filter(state.is_eligible, state.window))[: len(idle)]
    if any(not state.switch.is_warm(state.window[-1].plan, pc) for pc in idle):
        items.append(state.window[-1])
    running = set(state.latest.plan.digests.values() if state.latest else ())  # a later prompt may make further inputs possible
    return [item for item in items if item.cut(state.held).missing and not item.list_impossible_inputs(state.held, running)]

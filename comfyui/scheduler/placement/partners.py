# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Starts the job of the running prompt's partner, and decides how long a step waits for that partner's rows.

ComfyUI divides each step in the same way whether or not the partner's child computes its rows.
"""

from __future__ import annotations

import dataclasses

from ...prompts import graph
from ...prompts.plan import INPUT_NODE, NO_JOB, Cut, JobPlan, make_stand_in
from .. import events
from ..actions import Choice, Decision
from ..queued import Running, list_held
from ..reasons import Reason
from ..retries import backoffs, stalls
from ..state import State
from ..timing.forecast import HERE
from ..timing.pace import Loaded
from ..workers import checks, jobs, ownership
from ..workers.job import Purpose
from . import filters, schedule
from .division import Partner


def begin(state: State, running: Running, event: events.SharingBegan) -> None:
    gpu = event.partner.gpu
    running.sharing_began = state.now
    is_usable = gpu in state.household.others and not filters.check_partner(state, running.item.plan, gpu)
    if is_usable and not running.partner_obstacle:
        _start_job(state, running, event.node, event.partner)


def decide_wait(state: State, running: Running, event: events.RowsMissing) -> None:
    """An equal GPU joins when it is ready. The first step waits for an unequal one, whose rows round differently."""
    gpu = event.partner.gpu
    running.has_divided_steps = True
    if not running.partner_obstacle and (obstacle := _find_obstacle(state, running, event)):
        _drop_out(state, running, gpu, obstacle)
    if running.partner_obstacle:
        state.outbox.add(Decision(Choice.COMPUTE, running.partner_obstacle))
        return
    if running.partner_job is None:  # Its child was busy.
        _start_job(state, running, event.node, event.partner)
    if event.saved_seconds is None and event.partner.is_equal and not _is_about_to_join(state, running, gpu):
        state.outbox.add(Decision(Choice.COMPUTE, f"{gpu} is not ready yet", running.partner_job))
    else:
        state.outbox.add(Decision(Choice.WAIT, f"{gpu} computes some rows of this step", running.partner_job))


def _is_about_to_join(state: State, running: Running, gpu: str) -> bool:
    """A child that has the models needs only a moment, also to end a cancelled job. A long step gains by waiting."""
    plan = running.item.plan
    route = running.route
    child = state.pool.find_own(gpu)
    if child is None or not route.shared_seconds or HERE not in route.times:
        return False
    is_available = child.job is None or child.job is running.partner_job or child.job.is_done
    has_models = state.pool.find_loaded(gpu, state.epoch) == Loaded.of(plan)
    saved_seconds = (route.times[HERE].seconds - route.shared_seconds) / max(1, plan.steps)
    return is_available and has_models and schedule.is_worth_waiting(saved_seconds, state.now - running.sharing_began)


def end(state: State, running: Running, event: events.SharingEnded) -> None:
    if event.has_other_model and event.partner.gpu in state.pool.local_direct_gpus:
        state.epoch += 1  # The child may have cached a file that was replaced. A guest finds files by their content.
    if not event.partner.is_equal:
        state.routing.unequal_partners.add(event.partner.gpu)
    if (job := running.partner_job) is not None and job.pace.done > 1 and not event.obstacle:  # One is its greeting.
        checks.accept_as_proof(state, job)
        running.helping_partner = job.gpu
    if event.obstacle and not running.partner_obstacle:
        _drop_out(state, running, event.partner.gpu, event.obstacle)
    running.chosen_gpu = ""
    drop_job(state, running, "its sampling has ended")
    if event.is_stale and job is not None:
        jobs.restart_child(state, job, f"it is outdated: {event.obstacle}")


def drop_job(state: State, running: Running, reason: str) -> None:
    if running.partner_job is not None:
        jobs.drop(state, running.partner_job, reason)
        running.partner_job = None


def _drop_out(state: State, running: Running, gpu: str, obstacle: str) -> None:
    """Leaves all further rows of the running prompt to ComfyUI."""
    running.partner_obstacle = obstacle
    running.chosen_gpu = ""
    running.route = dataclasses.replace(running.route, partner=None)
    running.local_reason = Reason.PARTNER_LEFT(gpu=gpu, cause=obstacle)
    drop_job(state, running, obstacle)
    state.backoffs.count(backoffs.identify_partner(running.item.plan, gpu), obstacle)
    state.notes.report(running.local_reason)
    state.outbox.tick_soon()


def _find_obstacle(state: State, running: Running, event: events.RowsMissing) -> str:
    gpu = event.partner.gpu
    job = running.partner_job
    if gpu not in state.household.others:
        return state.household.explain_absence(gpu)
    if job is not None and job.is_done:
        return job.error or Reason.JOB_WITHOUT_RESULT()
    if job is None and (rejection := filters.check_partner(state, running.item.plan, gpu)):
        return rejection
    if job is None and running.chosen_gpu and state.shortage:
        return state.shortage
    awaits_comfyui = job is not None and job.pace.done > 0 and event.saved_seconds is None
    if not awaits_comfyui and stalls.should_stop_waiting(state, running, gpu, job):
        return stalls.describe(gpu)
    return "" if _is_worth_waiting(running, event) else Reason.ROWS_TOO_LATE(gpu=gpu)


def _is_worth_waiting(running: Running, event: events.RowsMissing) -> bool:
    """All steps so far count, so that one late answer does not end the sharing."""
    is_required = event.node in running.wanted and not event.partner.is_equal
    if event.saved_seconds is None or is_required:
        return True
    return schedule.is_worth_waiting(event.saved_seconds, event.waited_seconds)


def _start_job(state: State, running: Running, sampler: str, partner: Partner) -> None:
    """Only an unequal partner may cost a queued prompt its job, or the agent its GPU."""
    gpu = partner.gpu
    child = state.pool.find_own(gpu) if gpu in state.pool.direct_gpus else None
    if child is None:
        if not partner.is_equal and running.chosen_gpu != gpu:
            running.chosen_gpu = gpu
            state.shortage = ""  # It may be about another kind of child.
            ownership.update(state)
            state.outbox.tick_soon()
    elif child.is_idle:
        planned = state.find_job(running.item.plan, gpu, shares_steps=True) or NO_JOB
        held = list_held(running.item.plan, planned, state.held)
        cut = _cut(planned, sampler, held) if planned.runs(sampler) else None
        if cut is None or cut.missing:
            _drop_out(state, running, gpu, Reason.NEEDS_LOCAL_DATA())
            return
        running.chosen_gpu = ""
        running.partner_job = jobs.create(state, running.item, cut, gpu, Purpose.ROWS, "it shares ComfyUI's steps")
        jobs.prepare(state, running.partner_job, child, state.held)
    elif (job := child.job) is not None and not job.is_done:
        loads_same_models = job.purpose is Purpose.PRELOAD and job.plan.files == running.item.plan.files
        if not loads_same_models and (not partner.is_equal or job.purpose is not Purpose.QUEUED):
            jobs.drop(state, job, "the running prompt needs its GPU")


def _cut(plan: JobPlan, sampler: str, held: set[str]) -> Cut:
    """Returns the job that builds one sampler's model, and gets all data from ComfyUI.

    The other loaders do not run. They keep their models in the child's cache.
    """
    held = held - {sampler}
    order = graph.ancestors(plan.child_prompt, [*plan.users_loaders, sampler], held.__contains__)
    prompt = {node: make_stand_in(INPUT_NODE) if node in held else plan.child_prompt[node] for node in order}
    missing = [node for node in order if node in plan.inputs and node not in held]
    return Cut(prompt, [sampler], [node for node in order if node in held], missing)

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Runs the running prompt as a job on the GPU that the user has chosen, so that it repeats that GPU's images."""

from __future__ import annotations

from ...prompts.graph import Link
from ...prompts.plan import NO_JOB
from .. import events
from ..actions import Choice, Decision
from ..queued import EVERY_GPU, Running, list_held
from ..reasons import Reason
from ..retries import backoffs, stalls
from ..state import State
from ..workers import jobs, ownership
from ..workers.job import Phase, Purpose
from ..workers.pool import Child
from . import route_events
from .routes import Cause

LISTING_SECONDS = 15.0  # A prompt waits this long for its chosen GPU to appear in the list of the cluster's GPUs.


def decide(state: State, running: Running, event: events.GPUChosen) -> None:
    name = EVERY_GPU if event.gpu is None else event.gpu.name
    if name != running.chosen_gpu:
        running.chosen_gpu = name
        running.chosen_since = state.now
        running.has_had_chosen_job = False
        running.chosen_obstacle = ""
        running.has_declined_job = False
        state.shortage = ""  # It may be about another kind of child.
        if earlier := state.jobs.get(running.item.plan.key):
            jobs.drop(state, earlier, "the user has chosen a GPU for its prompt")
        state.outbox.tick_soon()
    is_listed = name in state.household.others or name in state.household.excluded
    is_awaited = event.gpu is not None and event.gpu.takes_direct_jobs and not is_listed
    if is_awaited and state.now - running.chosen_since < LISTING_SECONDS:
        state.outbox.add(Decision(Choice.WAIT, f"{name} is not listed yet"))
        return
    job = state.jobs.get(running.item.plan.key)
    has_stalled = stalls.should_stop_waiting(state, running, name, job)
    reason = stalls.describe(name) if has_stalled else explain_lost_job(state, running, name)
    if reason and not running.chosen_obstacle:
        state.outbox.add(route_events.give_up(state, running, reason))
        return
    ownership.update(state)
    state.outbox.add(decide_job(state, running, Purpose.CHOSEN, event.returned))


def decide_job(state: State, running: Running, purpose: Purpose, returned: Link | None = None) -> Decision:
    """Starts a job on Running.chosen_gpu as soon as that GPU's child is idle."""
    gpu = running.chosen_gpu
    plan = running.item.plan
    if gpu not in state.pool.direct_gpus or running.chosen_obstacle:
        reason = running.chosen_obstacle or state.explain_no_worker(plan, gpu) or state.household.explain_absence(gpu)
        return Decision(Choice.COMPUTE, reason)
    job = state.jobs.get(plan.key)
    if job is not None and job.purpose is Purpose.CHOSEN:
        is_usable = job.is_done or job.phase is Phase.SAMPLING and not returned
        return Decision(Choice.USE_JOB if is_usable else Choice.WAIT, f"you chose {gpu}", job)
    job_plan = state.find_job(plan, gpu) or NO_JOB
    missing = sorted(job_plan.inputs.keys() - list_held(plan, job_plan, state.held))
    if missing and not running.has_computed_inputs:
        running.has_computed_inputs = True
        return Decision(Choice.COMPUTE_INPUTS, Reason.NEEDS_LOCAL_DATA(), inputs=tuple(missing))
    child = state.pool.find_own(gpu)
    if obstacle := Reason.NEEDS_LOCAL_DATA() if missing else _find_obstacle(state, running, child):
        _leave_worker(state, running, purpose, obstacle)
    elif child is not None and child.is_idle:
        running.has_had_chosen_job = True
        if not running.is_warm or purpose is Purpose.CHOSEN:
            state.outbox.log(f"this prompt waits for {gpu}, which may first copy and load its models")
        jobs.start(state, running.item, gpu, child, purpose, running.route.reason or "the user has chosen it")
        state.jobs[plan.key].returned = returned
    elif child is not None and child.job is not None and not child.job.is_done:
        jobs.drop(state, child.job, "the running prompt needs its GPU")
    return Decision(Choice.WAIT, f"{gpu} has yet to begin it")


def explain_lost_job(state: State, running: Running, gpu: str) -> str:
    """Returns a clause if ComfyUI computes the running prompt because its job has failed, or ""."""
    if not running.has_had_chosen_job or state.has_job(running.item) or not stalls.can_fall_back(running):
        return ""
    plan = running.item.plan
    if failure := state.explain_direct_backoff(plan, gpu):
        return Reason.JOB_FAILED(gpu=gpu, error=failure)
    if state.backoffs.find_cause(backoffs.identify_direct(plan, gpu)) is not None:
        return Reason.JOB_LOST(gpu=gpu)
    # A guest that has reported another version has not failed. Its GPU has no worker, and so gets a split model.
    return Reason.JOB_WITHOUT_RESULT() if state.has_worker(plan, gpu) else ""


def returns_to_comfyui(running: Running) -> bool:
    """Returns whether ComfyUI, instead of a split model, computes a routed prompt whose job cannot start."""
    is_optional = running.route.cause is not Cause.CHOICE and stalls.can_fall_back(running)
    return is_optional or running.item.plan.needs_worker or bool(running.restart_obstacle)


def _leave_worker(state: State, running: Running, purpose: Purpose, obstacle: str) -> None:
    running.chosen_obstacle = obstacle  # The GPU changes its owner at the next update.
    if not (running.item.plan.needs_worker if purpose is Purpose.CHOSEN else returns_to_comfyui(running)):
        state.notes.report(Reason.AGENT_COMPUTES(cause=obstacle))


def _find_obstacle(state: State, running: Running, child: Child | None) -> str:
    if running.has_had_chosen_job:
        return Reason.JOB_WITHOUT_RESULT()
    if child is not None or running.chosen_gpu in state.pool.guest_gpus:  # A guest's child needs no memory.
        return ""
    return state.shortage if state.pool.may_start() else Reason.CHILD_FAILS()

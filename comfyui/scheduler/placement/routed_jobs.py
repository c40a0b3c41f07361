# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Gives the running prompt a job on the GPU of its route, and decides how long it waits for that job."""

from __future__ import annotations

from ..actions import Choice, Decision
from ..queued import Running
from ..reasons import Reason
from ..retries import stalls
from ..state import State
from ..timing.forecast import HERE
from ..workers import jobs, ownership
from ..workers.job import Job, Phase, Purpose
from . import chosen, route_events, schedule
from .routes import Cause, Engine, Route


def decide_turn(state: State, running: Running) -> Decision:
    """With COMPUTE, the prompt gets a split model on the route's GPU, or stays in ComfyUI if the route has changed."""
    route = running.route
    job = state.jobs.get(running.item.plan.key)
    if job is not None and (job.gpu != route.gpu or job.error and not job.has_sampled):
        jobs.drop(state, job, "its prompt takes another route")
        job = None
    if route.gpu not in state.household.others and not route.is_required and not (job and job.has_sampled):
        return route_events.give_up(state, running, state.household.explain_absence(route.gpu))
    if delay := find_delay(state, running, job):
        return route_events.give_up(state, running, delay)
    if job is not None:
        running.has_had_chosen_job = True
        # ComfyUI loads its own models meanwhile. They take over if that job fails.
        may_overlap = job.phase is Phase.STARTING and route.cause is Cause.SPEED
        can_begin = job.has_sampled or job.phase is Phase.SAMPLING or may_overlap
        return Decision(Choice.USE_JOB if can_begin else Choice.WAIT, route.reason, job)
    if reason := chosen.explain_lost_job(state, running, route.gpu):
        return route_events.give_up(state, running, reason)
    if route.engine is not Engine.COMFYUI:
        return Decision(Choice.COMPUTE, route.reason)
    cut = state.cut_job(running.item, route.gpu, state.held)
    if not cut.targets and not running.item.unavailable:
        running.route = Route(HERE, Reason.HAS_RESULT(), Cause.CACHE)
        return Decision(Choice.COMPUTE, running.route.reason)
    return _start_job(state, running)


def _start_job(state: State, running: Running) -> Decision:
    route = running.route
    if running.chosen_gpu != route.gpu:
        running.chosen_gpu = route.gpu
        state.shortage = ""  # It may be about another kind of child.
        state.outbox.tick_soon()
    ownership.update(state)
    decision = chosen.decide_job(state, running, Purpose.ROUTED)
    if decision.choice is Choice.COMPUTE and chosen.returns_to_comfyui(running):
        return route_events.give_up(state, running, Reason.NO_JOB(gpu=route.gpu, cause=decision.reason))
    return decision


def find_delay(state: State, running: Running, job: Job | None) -> str:
    """Returns why ComfyUI should stop waiting for the GPU of its route or of Run on, or ""."""
    route = running.route
    gpu = job.gpu if job else route.gpu
    if stalls.should_stop_waiting(state, running, gpu, job):
        return stalls.describe(gpu)
    if not route.gpu or route.cause is not Cause.SPEED or job is None or not job.pace.is_timed:
        return ""
    here = route.times[HERE]
    is_slow = state.ready_in(job) > schedule.SLOW * (here.seconds + here.setup_seconds)
    return Reason.JOB_TOO_SLOW(gpu=gpu) if is_slow else ""

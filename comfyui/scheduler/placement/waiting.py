# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Decides whether the running prompt uses its job, waits for it, or is computed by ComfyUI."""

from __future__ import annotations

from ...prompts.plan import Mode
from ..actions import Choice, Decision
from ..queued import Running
from ..reasons import Reason
from ..retries import stalls
from ..state import State
from ..timing.forecast import HERE
from ..timing.pace import Change, Loaded
from ..workers import jobs
from ..workers.job import Job, Phase, Purpose
from . import outlook, route_events, routed_jobs, schedule
from .routes import Cause, Engine


def start_missing_job(state: State, running: Running) -> None:
    """Starts a job at its turn if the schedule gives it to a GPU that has become idle since the last tick.

    That is usual if that GPU is much faster, above all with clients such as SwarmUI, which keep one prompt waiting.
    """
    item = running.item
    plan = item.plan
    is_unserved = plan.mode is Mode.OTHER_PCS and not state.has_job(item) and not running.is_repetition
    if not is_unserved or running.route.gpu or running.route.team or not state.records.has_waited(item.id):
        return
    if not state.settings.samples_ahead or not state.is_eligible(item) or state.has_slow_adoption(plan):
        return
    gpu = outlook.choose_gpu_at_turn(state, item)
    child = state.pool.find_own(gpu) if gpu else None
    if gpu is None or child is None or not child.is_idle or not state.forecast.is_measured(plan, gpu):
        return
    if state.pool.find_loaded(gpu, state.epoch) == Loaded.of(plan) and state.may_take(plan, gpu):
        jobs.start(state, item, gpu, child, Purpose.QUEUED, "it is forecast to end sooner there than in ComfyUI")


def decide_turn(state: State, running: Running) -> Decision:
    """A job on another GPU than the route's is used too, unless it is late. Fixed routes have no such jobs."""
    if running.has_restarted and running.route.engine is not Engine.COMFYUI:  # A job may lack the failed node.
        return Decision(Choice.COMPUTE, running.route.reason)
    gpu = running.route.gpu
    job = state.jobs.get(running.item.plan.key)
    if not gpu or job is not None and job.gpu != gpu:
        decision = _decide_about_job(state, running)
        if not gpu or decision.choice is not Choice.COMPUTE:
            return decision
    return routed_jobs.decide_turn(state, running)


def _decide_about_job(state: State, running: Running) -> Decision:
    job = state.jobs.get(running.item.plan.key)
    if job is None:
        return Decision(Choice.COMPUTE, running.local_reason)
    if state.has_slow_adoption(job.plan):
        return Decision(Choice.COMPUTE, Reason.SLOW_ADOPTION())
    if job.has_sampled:
        return Decision(Choice.USE_JOB, f"{job.gpu} has sampled it", job)
    if job.error:
        return Decision(Choice.COMPUTE, Reason.JOB_FAILED(gpu=job.gpu, error=job.error))
    if job.phase is not Phase.SAMPLING and not _may_await_first_step(state, running, job):
        return Decision(Choice.COMPUTE, Reason.JOB_NOT_BEGUN(gpu=job.gpu))
    max_wait = schedule.GUESS_WAIT if job.purpose is Purpose.GUESS else schedule.MAX_WAIT
    if obstacle := _find_wait_obstacle(state, running, job, max_wait):
        return Decision(Choice.COMPUTE, obstacle)
    reason = f"{job.gpu} is expected to finish it sooner than ComfyUI"
    return Decision(Choice.USE_JOB if job.phase is Phase.SAMPLING else Choice.WAIT, reason, job)


def _may_await_first_step(state: State, running: Running, job: Job) -> bool:
    """The time of a load is uncertain, so a job that has one needs a wide margin."""
    if not state.forecast.is_measured(job.plan, job.gpu):
        return False
    if job.pace.change is Change.NONE:
        return True
    saved_seconds = _count_saved_seconds(state, running)
    return not job.is_loading and schedule.is_worth_waiting(saved_seconds, state.ready_in(job), schedule.LOADING_WAIT)


def decide_wait(state: State, running: Running) -> Decision:
    """Decides about a result that the running prompt's job does not have yet."""
    job = running.job
    if job is None or job.is_done:
        return Decision(Choice.COMPUTE, "its job has ended")
    if job.purpose is Purpose.CHOSEN or job.gpu == running.route.gpu or running.route.cause is Cause.NEED:
        obstacle = routed_jobs.find_delay(state, running, job)
    else:
        obstacle = _find_wait_obstacle(state, running, job, schedule.MAX_WAIT)
    if obstacle:
        route_events.warn_of_fallback(running, job.gpu, obstacle)
        return Decision(Choice.COMPUTE, obstacle)
    return Decision(Choice.WAIT, f"{job.gpu} is expected to finish it sooner than ComfyUI", job)


def _find_wait_obstacle(state: State, running: Running, job: Job, max_wait: float) -> str:
    """Returns why the running prompt would not end sooner by waiting for its job, or ""."""
    if stalls.has_stalled(state, job):
        return stalls.describe(job.gpu)
    saved_seconds = _count_saved_seconds(state, running)
    if job.purpose is not Purpose.GUESS:  # GUESS_WAIT already leaves a margin for shared steps.
        saved_seconds -= _count_shared_gain(running)
    if not schedule.is_worth_waiting(saved_seconds, _forecast_wait(state, job), max_wait):
        return Reason.JOB_TOO_LATE(gpu=job.gpu)
    waited_seconds = running.waited_seconds if running.is_placed else state.now - running.began
    local_seconds = state.forecast.seconds(job.plan, running.route.gpu)
    return Reason.JOB_OVERDUE(gpu=job.gpu) if waited_seconds > 2 * local_seconds else ""


def _count_saved_seconds(state: State, running: Running) -> float:
    plan = running.item.plan
    if gpu := running.route.gpu:
        return state.forecast.seconds(plan, gpu)
    local_seconds = state.forecast.seconds(plan, HERE, state.own_models.compare(Loaded.of(plan)))
    return local_seconds - state.forecast.adoption_seconds(plan)


def _count_shared_gain(running: Running) -> float:
    """Returns the seconds that a team would save the running prompt if it did without its job."""
    route = running.route
    is_timed = route.team is not None and route.shared_seconds and HERE in route.times
    return route.times[HERE].seconds - route.shared_seconds if is_timed else 0.0


def _forecast_wait(state: State, job: Job) -> float:
    """Until a GPU is measured, its job is assumed to continue as slowly as it has begun."""
    pace = job.pace
    if not pace.done or state.forecast.is_measured(job.plan, job.gpu):
        return state.ready_in(job)
    remaining_steps = pace.count_steps(job.plan) - pace.done
    return max(state.ready_in(job), remaining_steps * pace.max_step_seconds)

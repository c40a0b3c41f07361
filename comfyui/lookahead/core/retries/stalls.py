# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The rule for stalls, on every route and in every phase of a job.

Work is overdue when it has been silent for twice the forecast time to its next report. It has stalled when a grace
period has passed too, which grows with the cost of giving up. ComfyUI then computes the prompt if it can.
A stall alone ends no child, because a long step or a compilation looks the same.
"""

from __future__ import annotations

import enum

from ....prompts.plan import Plan
from ..actions import FailForwards
from ..placement.routes import Cause
from ..queued import EVERY_GPU, Running
from ..state import State
from ..timing.forecast import HERE
from ..timing.pace import Change, Pace
from ..workers import pool
from ..workers.job import Job
from ..workers.pool import Child

UNTIMED_SECONDS = 600.0  # A fixed GPU gets this much more time for a phase that it has never been timed in.
INACTIVE_SECONDS = 60.0  # An overdue child hangs if it has used no CPU time, or sent no heartbeat, for so long.


class Grace(enum.Enum):
    """The seconds of each grace period. The last two also get the time that ComfyUI needs for the whole prompt."""

    AHEAD = 0.5  # The job has begun before its turn, and ComfyUI would have computed the prompt anyway.
    FASTER = 30.0  # The prompt has moved because that GPU is faster.
    FIXED = 45.0  # The user or a picked image has asked for that GPU, so ComfyUI's image would differ.


def describe(gpu: str) -> str:
    return f"{gpu} has stopped making progress"


def find_limit(state: State, plan: Plan, gpu: str, pace: Pace, grace: Grace) -> float:
    """Returns the seconds of silence after which work has stalled."""
    gap = state.forecast.report_seconds(plan, gpu, pace)
    if grace is Grace.AHEAD:
        return 2 * gap + grace.value
    gap = max(gap, pace.max_step_seconds, pace.longest_pause)  # The forecast may be that of a much smaller size.
    seconds = 2 * gap + grace.value + _find_local_seconds(state, plan)
    if grace is Grace.FIXED and not state.forecast.is_phase_timed(plan, gpu, pace):
        seconds += UNTIMED_SECONDS
    return seconds


def _find_local_seconds(state: State, plan: Plan) -> float:
    """The running prompt's route has a time for ComfyUI even if nothing is measured yet."""
    running = state.running
    here = running.route.times.get(HERE) if running and running.item.plan.key == plan.key else None
    return here.seconds + here.setup_seconds if here else state.forecast.seconds(plan, HERE)


def has_stalled(state: State, job: Job, grace: Grace = Grace.AHEAD) -> bool:
    if grace is Grace.AHEAD and job.returns_outputs and job.pace.done and job.pace.is_between_samplers:
        grace = Grace.FASTER  # A pack's node may be silent, and its time may depend on the image.
    return state.now - job.pace.last_report > find_limit(state, job.plan, job.gpu, job.pace, grace)


def should_stop_waiting(state: State, running: Running, gpu: str, job: Job | None) -> bool:
    """Returns whether the running prompt gives up the GPU of its route or of Run on. job is None until it has one."""
    if not can_fall_back(running) or job is not None and job.is_done:
        return False
    grace = _choose_grace(running)
    if job is not None and (job.pace.done or grace is Grace.FIXED):
        return has_stalled(state, job, grace)
    if job is None and gpu in list_stalled_gpus(state):  # Its child has yet to end an earlier job.
        return True
    timing = running.route.times.get(gpu)
    setup_seconds = timing.setup_seconds + timing.copy_seconds if timing else 0.0
    limit = find_limit(state, running.item.plan, gpu, job.pace if job else Pace(running.began, Change.FILES), grace)
    # A job also reports while its files are copied, which is no progress for a prompt that has moved for speed.
    return state.now - max(running.began, job.pace.last_advance if job else 0.0) > limit + 2 * setup_seconds


def can_fall_back(running: Running) -> bool:
    """Returns False if ComfyUI lacks a file or the memory, and for Check with my workflow."""
    return not running.route.is_required and not running.route.is_needed and running.item.run_on != EVERY_GPU


def _choose_grace(running: Running) -> Grace:
    return Grace.FASTER if running.route.cause is Cause.SPEED and not running.item.run_on else Grace.FIXED


def leave_stalled_agent(state: State) -> None:
    """Ends the requests of a sampler that one agent computes without a job, so that ComfyUI's model takes over."""
    running = state.running
    if running is None or not running.gpu or running.taken_job is not None or running.pace.is_between_samplers:
        return
    limit = find_limit(state, running.item.plan, running.gpu, running.pace, _choose_grace(running))
    if can_fall_back(running) and state.now - running.pace.last_report > limit:
        state.outbox.add(FailForwards(running.gpu, describe(running.gpu)))


def list_stalled_gpus(state: State) -> list[str]:
    """Returns the GPUs for which no prompt would wait any longer. The coordinator watches an agent's work itself."""
    held = (child.job for child in state.pool.children.values() if child.job and not child.status.awaits_cluster)
    return [job.gpu for job in held if job.purpose.is_for_prompt and has_stalled(state, job, Grace.FIXED)]


def is_hanging(state: State, child: Child) -> bool:
    """Returns whether a child must be ended."""
    job = child.job
    if job is not None and child.inactive_seconds >= INACTIVE_SECONDS and has_stalled(state, job):
        return True
    return not (job is not None and _may_be_in_long_step(state, job)) and not child.check_deadline(state.now)


def _may_be_in_long_step(state: State, job: Job) -> bool:
    """A direct child notices a cancellation only after its present step, load or compilation."""
    if not job.is_direct or not job.is_done or state.now - job.pace.last_report > pool.DIRECT_PROGRESS_SECONDS:
        return False
    may_compile = not job.is_guest and not state.forecast.is_phase_timed(job.plan, job.gpu, job.pace)
    return may_compile or not has_stalled(state, job, Grace.FIXED)

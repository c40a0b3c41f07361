# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Decides whether the running prompt uses its job, waits for it, or is computed by ComfyUI."""

from __future__ import annotations

from ...prompts.plan import Mode
from . import schedule
from .actions import Choice, Decision
from .forecast import HERE
from .job import Job, Phase, Purpose
from .queued import Running
from .state import State


def decide_turn(state: State, running: Running) -> Decision:
    job = state.jobs.get(running.item.plan.key)
    if job is None:
        return Decision(Choice.COMPUTE, running.local_reason)
    if state.has_slow_replay(job.plan):
        return Decision(Choice.COMPUTE, "using finished steps takes as long as computing them")
    if job.has_sampled:
        return Decision(Choice.USE_JOB, f"{job.gpu} has sampled it", job)
    replaces_loaders = job.plan.mode is Mode.OTHER_PCS
    if job.answer_bytes and not replaces_loaders and not job.has_other_class:
        return Decision(Choice.USE_JOB, "any replica can continue where its job has got to", job)
    if job.error:
        return Decision(Choice.COMPUTE, f"its job on {job.gpu} ended: {job.error}")
    if job.phase is Phase.PREPARING or job.phase is Phase.STARTING and replaces_loaders:
        return Decision(Choice.COMPUTE, f"{job.gpu} had not made its first step by this prompt's turn")
    max_wait = schedule.GUESS_WAIT if job.purpose is Purpose.GUESS else schedule.MAX_WAIT
    if obstacle := _find_wait_obstacle(state, running, job, max_wait):
        return Decision(Choice.COMPUTE, obstacle)
    return Decision(Choice.USE_JOB, f"{job.gpu} is expected to finish it sooner than ComfyUI", job)


def decide_wait(state: State, running: Running) -> Decision:
    """Decides about an answer that the replayed job does not have yet."""
    job = running.job
    if job is None or job.is_done:
        return Decision(Choice.COMPUTE, "its job has ended")
    if obstacle := _find_wait_obstacle(state, running, job, schedule.MAX_WAIT):
        return Decision(Choice.COMPUTE, obstacle)
    return Decision(Choice.WAIT, f"{job.gpu} is expected to finish it sooner than ComfyUI", job)


def _find_wait_obstacle(state: State, running: Running, job: Job, max_wait: float) -> str:
    """Returns why the running prompt would not end sooner by waiting for its job, or ""."""
    if state.forecast.is_stalled(state.now, job.plan, job.gpu, job.pace):
        return f"{job.gpu} had stopped making progress"
    entry = schedule.Entry(state.forecast.seconds(job.plan, HERE), state.forecast.seconds_after(job.plan), {})
    if not schedule.is_worth_waiting(entry, state.ready_in(job), max_wait):
        return f"ComfyUI was expected to finish it sooner than {job.gpu}"
    return f"{job.gpu} took much longer than forecast" if running.waited_seconds > 2 * entry.seconds_here else ""


def decide_after_miss(state: State, running: Running) -> Decision:
    """Decides whether the job's GPU computes the rest of a prompt, or ComfyUI's own model starts it again."""
    job = running.taken_job
    if job is None:
        return Decision(Choice.COMPUTE, "it has no job")
    plan = job.plan
    if not all(plan.classes[node].is_pure or node in plan.moves for node, _ in plan.objects):
        # Such a node may have caused the miss by counting.
        return Decision(Choice.USE_JOB, "a node that builds its model would run again", job)
    remaining = 1 - running.pace.done / max(1, running.pace.count_steps(plan))
    if remaining * state.forecast.seconds(plan, job.gpu) > schedule.SLOW * state.forecast.seconds(plan, HERE):
        return Decision(Choice.COMPUTE, f"the prompt differs from its job, and {job.gpu} is slower than ComfyUI's GPU")
    return Decision(Choice.USE_JOB, f"{job.gpu} is not much slower than ComfyUI", job)

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Runs the jobs that test a GPU's worker while ComfyUI is idle: the readiness job and the automatic check.

A prompt cancels them at once. They are in State.tests instead of State.jobs, so no prompt waits for them. So are
the jobs of preloads.py.
"""

from __future__ import annotations

from collections.abc import Sequence

from ....prompts.plan import NO_JOB, Cut
from ...reasons import Reason
from .. import events
from ..actions import FailCheck
from ..gpus import GPU
from ..queued import Queued
from ..retries import backoffs, proofs
from ..retries.backoffs import Attempt, Scope
from ..state import State
from . import jobs
from .job import Job, Phase, Purpose

CHECK_SECONDS = 3600.0  # For a PC to copy and load a workflow's files, and make one forward.


def list_gpus(state: State) -> tuple[GPU, ...]:
    """Returns the usable GPUs, unless the settings allow no jobs."""
    return state.household.usable if state.settings.uses_other_gpus and state.settings.samples_ahead else ()


def identify(state: State, gpu: GPU) -> proofs.Subject:
    return gpu.identity, state.settings.permissions


def identify_attempt(state: State, gpu: GPU) -> Scope:
    return Scope(Attempt.READINESS, gpu.name, identify(state, gpu))


def is_tested_now(state: State, gpu: str) -> bool:
    return any(job.gpu == gpu for job in state.tests)


def list_unproven(state: State) -> list[GPU]:
    """Returns the GPUs whose readiness job is still to come, or is running. That job must not evict a split model."""
    owned = (gpu for gpu in list_gpus(state) if state.pool.find_worker(gpu.name).owns_gpu)
    unproven = (gpu for gpu in owned if not state.proofs.is_proven(identify(state, gpu)))
    return [gpu for gpu in unproven if _may_test(state, gpu.name)]


def _may_test(state: State, gpu: str) -> bool:
    return state.has_worker(None, gpu) and not state.backoffs.is_suspended(backoffs.identify_work(proofs.PLAN, gpu))


def list_due_proofs(state: State) -> list[GPU]:
    """Returns the GPUs whose readiness job could start now."""
    if not state.is_comfyui_idle:
        return []
    idle = [name for name in state.list_idle_others() if not is_tested_now(state, name)]
    unproven = (gpu for gpu in list_unproven(state) if gpu.name in idle)
    return [gpu for gpu in unproven if not state.backoffs.is_suspended(identify_attempt(state, gpu))]


def find_due_check(state: State, checks: Sequence[events.Check]) -> events.Check | None:
    """Returns a check that could start now. Checks run one at a time, because each loads a whole workflow."""
    if not _is_all_idle(state) or any(job.purpose is Purpose.CHECK for job in state.tests):
        return None
    idle = [gpu.name for gpu in list_gpus(state) if not is_tested_now(state, gpu.name)]
    return next((check for check in checks if check.gpu in idle and state.may_take(check.item.plan, check.gpu)), None)


def _is_all_idle(state: State) -> bool:
    return state.is_comfyui_idle and not state.list_active_jobs()


def start_due(state: State, checks: Sequence[events.Check]) -> None:
    """Starts tests in the idle children."""
    for gpu in list_due_proofs(state):
        item = Queued("", 0, {}, proofs.PLAN, {})
        _start(state, item, gpu.name, Purpose.READINESS, identify(state, gpu), "it has not passed a test job yet")
    if check := find_due_check(state, checks):
        _start(state, check.item, check.gpu, Purpose.CHECK, check.subject, "it is not checked with this model yet")


def _start(state: State, item: Queued, gpu: str, purpose: Purpose, subject: object, reason: str) -> None:
    if child := state.pool.choose_child(gpu):
        # The nodes of a check's workflow do not run. They keep its models in the child's cache.
        planned = state.find_job(item.plan, gpu) or NO_JOB
        job = jobs.create(state, item, Cut(planned.child_prompt, [], [], []), gpu, purpose, reason)
        job.subject = subject
        state.tests.append(job)
        jobs.prepare(state, job, child, {})


def postpone(state: State, job: Job, error: str) -> None:
    if job.purpose is Purpose.CHECK and error:
        state.outbox.add(FailCheck(job.subject, Reason.CHECK_NOT_PREPARED(error=error)))
    elif job.purpose is Purpose.VERSION:
        state.versions.reference = None
    elif job.purpose is Purpose.READINESS:
        state.backoffs.count(Scope(Attempt.READINESS, job.gpu, job.subject), error)
    jobs.drop(state, job, "it could not be prepared")


def conclude(state: State, job: Job) -> None:
    """Judges a test that has ended."""
    if job.purpose is Purpose.CHECK:
        if job.error and _is_all_idle(state) and job.gpu in state.household.others:
            state.outbox.add(FailCheck(job.subject, Reason.CHECK_FAILED(error=job.error)))
        elif not job.error:  # The driver ignores this if the check has had a result.
            state.outbox.add(FailCheck(job.subject, Reason.CHECK_WITHOUT_RESULT()))
    elif job.purpose is Purpose.VERSION:
        if job.error:  # The next prompt that ComfyUI computes allows another attempt.
            state.versions.reference = None
    elif job.phase is Phase.FINISHED:
        state.outbox.log(f"{job.gpu} has passed its test job")
        _prove(state, job.gpu, job.subject)
    else:
        jobs.count_failure(state, job)
        state.backoffs.count(Scope(Attempt.READINESS, job.gpu, job.subject), job.error)
        state.outbox.warn(f"the test job on {job.gpu} has failed: {job.error}")
    jobs.drop(state, job, "it has ended")


def accept_as_proof(state: State, job: Job) -> None:
    """Lets a job that has computed for a prompt take the place of its GPU's readiness job."""
    gpu = state.household.find(job.gpu)
    if gpu is not None and not state.proofs.needs_readiness_job:
        _prove(state, gpu.name, identify(state, gpu))


def _prove(state: State, gpu: str, subject: object) -> None:
    state.proofs.prove(subject)
    state.backoffs.forget(Scope(Attempt.READINESS, gpu, subject))
    state.backoffs.forget(backoffs.identify_work(proofs.PLAN, gpu))


def cancel_unwanted(state: State) -> None:
    """Cancels the tests that are in the way of a prompt, have lost their GPU, or take too long."""
    for job in list(state.tests):
        if reason := OBSTACLE_FINDERS[job.purpose](state, job):
            jobs.drop(state, job, reason)


def _find_preload_obstacle(state: State, job: Job) -> str:
    if state.running is not None and state.running.item.plan.files not in (job.plan.files, frozenset()):
        return "a prompt needs other models"
    return "its child or its GPU has left" if job.is_done or job.gpu not in state.household.others else ""


def _find_readiness_obstacle(state: State, job: Job) -> str:
    if not state.is_comfyui_idle:
        return "a prompt needs the child"
    return "" if any(identify(state, gpu) == job.subject for gpu in list_gpus(state)) else "its GPU has left"


def _find_check_obstacle(state: State, job: Job) -> str:
    if state.now - job.pace.start > CHECK_SECONDS:
        state.outbox.add(FailCheck(job.subject, Reason.CHECK_OVERDUE()))
        return "it takes too long"
    if job.phase is Phase.SAMPLING:  # It has its result, and is about to end.
        return ""
    if not _is_all_idle(state):
        return "a prompt needs the child"
    return "" if any(gpu.name == job.gpu for gpu in list_gpus(state)) else "its GPU has left"


def _find_version_obstacle(state: State, job: Job) -> str:
    if job.is_done or job.gpu not in state.household.others:
        return "its guest or its GPU has left"
    return "" if _is_all_idle(state) else "a prompt needs the child"


OBSTACLE_FINDERS = {
    Purpose.VERSION: _find_version_obstacle,
    Purpose.READINESS: _find_readiness_obstacle,
    Purpose.CHECK: _find_check_obstacle,
    Purpose.PRELOAD: _find_preload_obstacle,
}

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Runs the jobs that test a GPU while ComfyUI is idle: the readiness job and the automatic check.

A prompt cancels them at once. They are in State.tests instead of State.jobs, so no prompt waits for them. So are
the jobs of preloads.py.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

from ....prompts.plan import Cut, Mode
from ...reasons import Reason
from .. import events
from ..actions import FailCheck, ReleaseDemoModel
from ..gpus import GPU
from ..queued import Queued
from ..retries import backoffs, failures, proofs
from ..retries.backoffs import Attempt, Scope
from ..state import State
from . import jobs
from .job import Job, Phase, Purpose

READINESS_SECONDS = 300.0  # For a PC to start PyTorch, load the demo model and make two steps.
CHECK_SECONDS = 3600.0  # For a PC to copy and load a workflow's files, and make one forward.
TOO_FULL = failures.Failure(failures.PLAN, Reason.DEMO_MODEL_TOO_LARGE(), "")


def list_gpus(state: State) -> tuple[GPU, ...]:
    """Returns the GPUs that could take a job now."""
    return state.household.usable if state.settings.uses_other_gpus and state.settings.samples_ahead else ()


def identify(state: State, gpu: GPU) -> proofs.Subject:
    return gpu.identity, state.settings.permissions, gpu.name in state.pool.direct_gpus


def identify_attempt(state: State, gpu: GPU) -> Scope:
    return Scope(Attempt.READINESS, gpu.name, identify(state, gpu))


def is_too_full(state: State, gpu: GPU) -> bool:
    """Returns whether the demo model of a GPU's latest readiness job would have evicted another model."""
    return state.backoffs.find_cause(identify_attempt(state, gpu)) == TOO_FULL


def is_tested_now(state: State, gpu: str) -> bool:
    return any(job.gpu == gpu for job in state.tests)


def list_unproven(state: State) -> list[GPU]:
    """Returns the GPUs whose readiness job is still to come, or is running.

    That job draws ComfyUI's noise, so a guest with another kind of device gets none.
    """
    testable = (gpu for gpu in list_gpus(state) if not (gpu.device_obstacle and gpu.name in state.pool.guest_gpus))
    unproven = (gpu for gpu in testable if not state.proofs.is_proven(identify(state, gpu)))
    return [gpu for gpu in unproven if state.may_try(proofs.PLAN, gpu.name)]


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
    """Starts tests in the idle children, and unloads the demo model after the readiness jobs."""
    if state.is_comfyui_idle:
        for name in sorted(state.proofs.gpus_to_release):
            if not is_tested_now(state, name):
                state.proofs.gpus_to_release.remove(name)
                state.outbox.add(ReleaseDemoModel(name))
    for gpu in list_due_proofs(state):
        item = Queued("", 0, {}, proofs.PLAN, {})
        _start(state, item, gpu.name, Purpose.READINESS, identify(state, gpu), "it has not passed a test job yet")
    if check := find_due_check(state, checks):
        _start(state, check.item, check.gpu, Purpose.CHECK, check.subject, "it is not checked with this model yet")


def _start(state: State, item: Queued, gpu: str, purpose: Purpose, subject: object, reason: str) -> None:
    if child := state.pool.choose_child(gpu):
        # The nodes of a check's workflow do not run. They keep its models in the child's cache.
        job = jobs.create(state, item, Cut(item.plan.child_prompt, [], [], []), gpu, purpose, reason)
        job.subject = subject
        state.tests.append(job)
        jobs.prepare(state, job, child, {})


def postpone(state: State, job: Job, event: events.JobNotPrepared) -> None:
    if job.purpose is Purpose.CHECK and event.error:
        state.outbox.add(FailCheck(job.subject, Reason.CHECK_NOT_PREPARED(error=event.error)))
    elif job.purpose is Purpose.VERSION:
        state.versions.reference = None
    elif job.purpose is Purpose.READINESS and event.is_gpu_full:
        state.backoffs.count(Scope(Attempt.READINESS, job.gpu, job.subject), TOO_FULL)
    elif job.purpose is Purpose.READINESS:
        state.backoffs.count(Scope(Attempt.READINESS, job.gpu, job.subject), event.error)
    _remove(state, job, "it could not be prepared")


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
        if job.failure is not None and job.failure.stage == failures.NODE:  # The user cannot change that node.
            summary = Reason.TEST_FAILS(gpu=job.gpu)
            job.failure = dataclasses.replace(job.failure, stage=failures.TEST, summary=summary)
        jobs.count_failure(state, job)
        state.backoffs.count(Scope(Attempt.READINESS, job.gpu, job.subject), job.error)
        state.outbox.warn(f"the test job on {job.gpu} has failed: {job.error}")
    _remove(state, job, "it has ended")


def accept_as_proof(state: State, job: Job) -> None:
    """Lets a job that has computed for a prompt take the place of its GPU's readiness job."""
    gpu = state.household.find(job.gpu)
    if job.plan.mode is Mode.OTHER_PCS and gpu is not None and not (job.is_direct and state.proofs.needs_readiness_job):
        _prove(state, gpu.name, identify(state, gpu))


def _prove(state: State, gpu: str, subject: object) -> None:
    state.proofs.prove(subject)
    state.backoffs.forget(Scope(Attempt.READINESS, gpu, subject))
    state.backoffs.forget(backoffs.identify_work(proofs.PLAN, gpu))


def cancel_unwanted(state: State) -> None:
    """Cancels the tests that are in the way of a prompt, have lost their GPU, or take too long."""
    for job in list(state.tests):
        if reason := OBSTACLE_FINDERS[job.purpose](state, job):
            _remove(state, job, reason)


def _find_preload_obstacle(state: State, job: Job) -> str:
    if state.running is not None and state.running.item.plan.files not in (job.plan.files, frozenset()):
        return "a prompt needs other models"
    return "its child or its GPU has left" if job.is_done or job.gpu not in state.household.others else ""


def _find_readiness_obstacle(state: State, job: Job) -> str:
    if state.now - job.pace.start > READINESS_SECONDS and state.pool.awaits_cluster(job):
        late = failures.Failure("compute", Reason.TEST_OVERDUE(gpu=job.gpu), "")
        state.count_failure(backoffs.identify_work(proofs.PLAN, job.gpu), late)
        state.backoffs.count(Scope(Attempt.READINESS, job.gpu, job.subject), late.summary)
        return late.summary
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


def _remove(state: State, job: Job, reason: str) -> None:
    if job.purpose is Purpose.READINESS and job.phase is not Phase.PREPARING and not job.is_direct:
        state.proofs.gpus_to_release.add(job.gpu)
    jobs.drop(state, job, reason)


def release_later(state: State, event: events.DemoModelNotReleased) -> None:
    state.proofs.gpus_to_release.add(event.gpu)

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Handles the events about children and their jobs."""

from __future__ import annotations

import dataclasses
import textwrap

from .. import events
from ..queued import Running
from ..reasons import Reason
from ..retries import backoffs, failures, stalls
from ..state import State
from ..timing.pace import Loaded
from . import checks, jobs, preloads
from .job import Job, Phase, Purpose
from .pool import Child, Loss

MAX_ERROR_CHARACTERS = 300  # It limits an error within a sentence. The job's failure has the whole error.
UNDELIVERED = failures.Failure("connection", Reason.RESULT_LOST(), "")


def note_import(state: State, event: events.ChildImporting) -> None:
    if child := state.pool.children.get(event.child):
        state.pool.note_import(state.now, child, event.pack)


def note_ready(state: State, event: events.ChildReady) -> None:
    if child := state.pool.children.get(event.child):
        state.pool.note_ready(state.now, child)
        imports = dataclasses.replace(event.imports, failed={**state.imports.failed, **event.imports.failed})
        if imports != state.imports:
            state.imports = imports
            state.outdate_plans()
            if (job := child.job) is not None and job.purpose.is_for_prompt and not job.purpose.is_awaited:
                jobs.withdraw(state, job, "its child lacks some packs, so it needs a new plan")
        for failure in event.import_failures:
            state.failures.keep(state.now, "", failure)
        _send_if_ready(state, child)
        state.outbox.tick_soon()


def note_failed_start(state: State, event: events.ChildStartFailed) -> None:
    if child := state.pool.children.get(event.child):
        apply_loss(state, state.pool.fail_start(state.now, child, event.failure))
        state.outbox.tick_soon()


def note_exit(state: State, event: events.ChildExited) -> None:
    if child := state.pool.children.get(event.child):
        apply_loss(state, state.pool.note_exit(state.now, child, event.code, event.output))
        state.outbox.tick_soon()


def refuse_guests(state: State, event: events.GuestRefused) -> None:
    reason = textwrap.shorten(event.reason, MAX_ERROR_CHARACTERS)
    jobs.count_direct_failure(state, None, event.gpu, reason, failures.RAM if event.lacks_ram else "")


def note_closed_guest(state: State, event: events.GuestClosed) -> None:
    state.pool.note_closed_guest(state.pool.find_worker(event.gpu))
    if child := state.pool.find_own(event.gpu):
        child.loaded = Loaded()


def apply_loss(state: State, loss: Loss) -> None:
    if state.backoffs.find_cause(backoffs.CHILD) is not None:
        state.proofs.revoke_all()
    if loss.has_broken_pack:
        state.outdate_plans()
    if loss.failure is not None:
        state.failures.keep(state.now, loss.direct_gpu, loss.failure)
        reason = textwrap.shorten(loss.failure.text, MAX_ERROR_CHARACTERS)
        jobs.count_direct_failure(state, None, loss.direct_gpu, reason, loss.failure.stage)
    if loss.job is not None:
        _conclude(state, loss.job)


def send_job(state: State, event: events.JobPrepared) -> None:
    child = state.pool.find_holder(event.job)
    if child is None or child.job is None:  # The job was cancelled meanwhile.
        return
    child.job.is_prepared = True
    _send_if_ready(state, child)
    if child.lacks_process:
        state.outbox.tick_soon()


def _send_if_ready(state: State, child: Child) -> None:
    job = child.job
    if job is None or not job.is_prepared or not child.is_ready or child.lacks_process:
        return
    job.phase = Phase.STARTING
    job.pace.last_report = state.now
    state.pool.send(state.now, child, job)


def refuse_job(state: State, event: events.JobNotPrepared) -> None:
    child = state.pool.find_holder(event.job)
    if child is None or child.job is None:
        return
    job = child.job
    job.failure = event.failure
    if event.is_refused and job.purpose is not Purpose.PRELOAD:
        jobs.fail_direct(state, job, event.error, failures.CHILD_MEMORY)
    elif job.purpose.is_for_prompt:
        jobs.count_failure(state, job)
        jobs.fail(state, job, Reason.JOB_NOT_PREPARED(gpu=job.gpu, error=event.error))
    else:
        checks.postpone(state, job, event.error)
    state.outbox.tick_soon()


def _find_delivering(state: State, job_id: int) -> Job | None:
    return next((job for job in state.list_active_jobs() if job.id == job_id and job.is_delivering), None)


def _note_progress(state: State, job_id: int) -> Job | None:
    """Extends the deadline of a job's child. Returns the job, unless it has been cancelled."""
    if delivering := _find_delivering(state, job_id):
        delivering.pace.last_report = state.now
        return delivering
    child = state.pool.find_holder(job_id)
    if child is None or child.job is None or not child.is_working:
        return None
    state.pool.note_progress(state.now, child)
    child.job.pace.last_report = state.now
    return child.job


def note_activity(state: State, event: events.JobActive) -> None:
    _note_progress(state, event.job)


def note_step(state: State, event: events.JobStepped) -> None:
    job = _note_progress(state, event.job)
    if job is not None:
        job.pace.last_advance = state.now
    is_sampling = job is not None and (job.purpose.is_for_prompt or job.purpose is Purpose.ROWS)
    if job is None or not is_sampling or event.node not in job.plan.loaders:
        return
    job.pace.record_step(state.now, event.node, event.value, event.total, job.plan.steps_at_once)
    if job.purpose.is_for_prompt:
        state.forecast.record_pace(job.plan, job.gpu, job.pace)
    else:
        job.answer_count = int(event.value)
        if job.answer_count == job.last_answer:
            state.outbox.tick_soon()
    child = state.pool.find_holder(job.id)
    if child is not None and job.pace.done and job.phase is Phase.STARTING:  # Regular ticks follow the later steps.
        job.phase = Phase.SAMPLING
        child.loaded = Loaded.of(job.plan)
        child.loaded_epoch = state.epoch
        state.switch.record(job)
        preloads.note_loaders(state, job)
        state.outbox.tick_soon()


def note_answer(state: State, event: events.AnswerReceived) -> None:
    job = _note_progress(state, event.job)
    if job is None:
        return
    job.answer_bytes = event.answer_bytes
    if event.storage_error and job.purpose.is_for_prompt:
        jobs.fail(state, job, Reason.JOB_NOT_STORED(gpu=job.gpu, error=event.storage_error))


def note_discarded_result(state: State, event: events.ResultDiscarded) -> None:
    if job := _note_progress(state, event.job):
        state.notes.report(Reason.COMFYUI_DECODES(gpu=job.gpu, cause=event.reason))


def note_computed(state: State, event: events.JobComputed) -> None:
    """Frees the child of a queued prompt's job. That prompt's turn then limits the wait for the results."""
    child = state.pool.find_holder(event.job)
    job = child.job if child else None
    if child is not None and job is not None and job.purpose is Purpose.QUEUED and job.phase is Phase.SAMPLING:
        job.is_delivering = True
        state.pool.release(state.now, child)
        state.outbox.tick_soon()


def note_end(state: State, event: events.JobEnded) -> None:
    child = state.pool.find_holder(event.job)
    job = child.job if child else _find_delivering(state, event.job)
    if job is None:
        return
    if job.is_delivering and event.failure is not None:  # The cause may be the next job. All samplings have arrived.
        event = events.JobEnded(job.id, UNDELIVERED, finished_nodes=frozenset(job.cut.prompt))
    was_cancelled = job.is_done
    if not was_cancelled:
        _record_end(job, event)
    if child is not None:
        state.pool.release(state.now, child)
    if not was_cancelled:
        _conclude(state, job)
    state.outbox.tick_soon()


def _record_end(job: Job, event: events.JobEnded) -> None:
    if event.failure is None:
        job.phase = Phase.FINISHED
        return
    job.failure = dataclasses.replace(event.failure, prompt=job.item.prompt)
    job.error = textwrap.shorten(job.failure.text, MAX_ERROR_CHARACTERS)
    job.failed_node = event.failed_node
    job.finished_nodes = event.finished_nodes
    job.phase = Phase.FAILED if event.finished_nodes.isdisjoint(job.plan.loaders) else Phase.FINISHED_IN_PART


def _should_repeat(running: Running, job: Job) -> bool:
    """A late load of that PC's agent can end a new guest. That must not fail a prompt that has no other place."""
    is_interrupted = job.is_guest and job.failure is not None and job.failure.stage in failures.OUTAGE_STAGES
    is_awaited = job.purpose.is_awaited and job.plan.key == running.item.plan.key and running.taken_job is None
    return is_interrupted and is_awaited and not running.has_repeated_job and not stalls.can_fall_back(running)


def _conclude(state: State, job: Job) -> None:
    has_crashed = job.failure is not None and job.failure.stage == failures.PROCESS
    if job.purpose is Purpose.ROWS and not has_crashed:
        return  # Its sampling notices the end. Whole jobs may still work.
    if job.purpose is Purpose.PRELOAD and not has_crashed:
        preloads.conclude(state, job)
        return
    if job.phase is Phase.FINISHED and not state.explain_direct_backoff(job.plan, job.gpu):
        state.backoffs.forget(backoffs.identify_direct(None, job.gpu))
        if job.purpose.is_for_prompt and not jobs.has_missed(state, job.plan, job.gpu):
            state.backoffs.forget(backoffs.identify_direct(job.plan, job.gpu))
    if (running := state.running) is not None and _should_repeat(running, job):
        running.has_repeated_job = True
        running.has_had_chosen_job = False
        jobs.withdraw(state, job, "it was interrupted, and starts again")
    elif job.failure is not None and jobs.is_workers_fault(job) and not checks.may_have_caused_failure(job):
        jobs.fail_direct(state, job, job.error, failures.refine_stage(job.failure.stage, job.failure.error))
    elif job.purpose.is_for_prompt:
        if job.has_sampled:
            checks.accept_as_proof(state, job)
            preloads.note_loaders(state, job)
        jobs.finish(state, job)
    else:
        checks.conclude(state, job)

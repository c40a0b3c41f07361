# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Starts and ends jobs, and learns from their ends."""

from __future__ import annotations

from collections.abc import Mapping

from ...prompts import gaps, graph
from ...prompts.plan import Cut, Plan, WorkerKind
from ..actions import DiscardJob, PrepareJob, Topic
from ..queued import Held, Queued
from ..reasons import Clause, Reason
from ..retries import backoffs, failures, stalls
from ..retries.backoffs import Attempt, Scope
from ..state import State
from ..timing.pace import Change, Loaded, Pace
from .job import Job, Phase, Purpose
from .pool import Child


def create(state: State, item: Queued, cut: Cut, gpu: str, purpose: Purpose, reason: str) -> Job:
    change = state.pool.find_loaded(gpu, state.epoch).compare(Loaded.of(item.plan))
    job = Job(next(state.job_ids), item, cut, gpu, purpose, reason, Pace(state.now, change, is_job=True))
    chosen = state.household.find(gpu)
    job.is_guest = gpu in state.pool.guest_gpus
    job.has_equal_gpu = chosen is not None and chosen.rounds_like_own
    job.device = chosen.device if chosen else ""
    job.worker_kind = state.choose_worker(item.plan, gpu, shares_steps=purpose is Purpose.ROWS)
    if purpose.is_for_prompt and state.own_models.compare(Loaded.of(item.plan)) is Change.FILES:
        job.is_only_user = purpose.is_awaited or state.find_pin(item).pin is not None
    return job


def prepare(state: State, job: Job, child: Child, held: Mapping[str, Held]) -> None:
    """Reserves a child for a job, and has the driver make its request."""
    sent = {node: held[job.plan.digests[node]].outputs for node in job.cut.sent}
    state.pool.reserve(child, job)
    state.outbox.add(PrepareJob(job, sent, state.epoch))


def start(state: State, item: Queued, gpu: str, child: Child, purpose: Purpose, reason: str) -> None:
    """Gives a prompt to a GPU, unless the job lacks data that only ComfyUI can compute."""
    plan = item.plan
    held = state.held
    is_repeated = item is state.latest or purpose is Purpose.CHOSEN
    if is_repeated:
        state.switch.note_idle_warm_up(plan, gpu)
    if is_repeated and purpose is not Purpose.ROUTED:  # A repetition must sample again.
        results = {plan.digests[node] for node in plan.sampled}
        held = {digest: outputs for digest, outputs in held.items() if digest not in results}
    cut = state.cut_job(item, gpu, held)
    if cut.missing:
        return
    job = create(state, item, cut, gpu, purpose, reason)
    state.jobs[plan.key] = job
    prepare(state, job, child, held)


def drop(state: State, job: Job, reason: str) -> None:
    """Cancels a job if it runs, and discards its results."""
    state.pool.cancel(state.now, job, reason)
    state.outbox.add(DiscardJob(job, reason))
    if state.jobs.get(job.plan.key) is job:
        del state.jobs[job.plan.key]
    if job in state.tests:
        state.tests.remove(job)


def drop_kind(state: State, kind: str, reason: str) -> None:
    for job in [job for job in state.jobs.values() if job.plan.kind == kind]:
        drop(state, job, reason)


def withdraw(state: State, job: Job, reason: str) -> None:
    """Ends a job so that a new child, another GPU or ComfyUI can take its prompt at once."""
    state.switch.forget_gpu(job.plan, job.gpu)
    if child := state.pool.find_own(job.gpu):
        child.loaded = Loaded()
    if state.is_taken(job):
        state.pool.cancel(state.now, job, reason)  # The prompt can use the results that have arrived.
    else:
        drop(state, job, reason)
    state.outbox.tick_soon()


def restart_child(state: State, job: Job, reason: str) -> None:
    """Ends the child or the guest that has computed a job. The next job starts a new one."""
    child = state.pool.find_own(job.gpu)
    if child is None:
        return
    for other in [other for other in state.jobs.values() if other.gpu == job.gpu and not other.is_done]:
        withdraw(state, other, reason)
    if child.job is None or child.job.is_done:  # A check or a preload may still need it.
        state.switch.forget_gpu(job.plan, job.gpu)
        state.pool.stop(state.now, child, reason)


def count_direct_failure(state: State, plan: Plan | None, gpu: str, reason: str, stage: str = "") -> None:
    """Counts a failure of a GPU's worker with one plan, or with all plans if that is None."""
    if state.explain_direct_backoff(plan, gpu):
        return
    topic = Topic.SETBACK if plan else Topic.CHILD
    if state.backoffs.count(backoffs.identify_direct(plan, gpu), failures.Failure(stage, reason, "")):
        subject = "this workflow" if plan else "all jobs"
        state.outbox.log(f"ComfyUI's own code no longer computes {subject} on {gpu}, because {reason}", topic)
        state.notes.latest = str(Reason.NO_WORKER(gpu=gpu, cause=reason))  # It begins with the GPU's name.
    else:
        state.notes.report(Reason.CHILD_RESTARTS(gpu=gpu, cause=reason), topic)


def has_missed(state: State, plan: Plan, gpu: str) -> bool:
    """Returns whether a worker's latest failure was a job that ComfyUI could not adopt. Such a job finishes too."""
    cause = state.backoffs.find_cause(backoffs.identify_direct(plan, gpu))
    return cause is not None and cause.stage == failures.ADOPTION


def fail_direct(state: State, job: Job, reason: str, stage: str = "") -> None:
    """Ends a job whose worker has failed. A finished sampling is still used.

    The failure's stage decides whether the next such job goes to a new child, or waits for a backoff.
    """
    is_reduced = _reduce_pack_job(state, job, reason, stage)
    if not is_reduced:
        count_direct_failure(state, None if job.is_built_in else job.plan, job.gpu, reason, stage)
    if job.failure is not None:
        state.failures.keep(state.now, job.gpu, job.failure)
    if job.phase is Phase.FINISHED_IN_PART:
        state.switch.forget_gpu(job.plan, job.gpu)
    else:
        withdraw(state, job, reason)
    if is_reduced and stage != failures.PREPARE:  # Its packs may remember a file, or its absence.
        restart_child(state, job, "a pack's node has failed in it")


def _reduce_pack_job(state: State, job: Job, reason: str, stage: str) -> bool:
    """Reduces the later jobs of a guest with packs. Returns False if that would not avoid the failure."""
    if job.worker_kind is not WorkerKind.WITH_PACKS or stage not in (*failures.WORKFLOW_STAGES, failures.ADOPTION):
        return False
    planned = job.own_plan
    node = job.failed_node
    is_packs = planned.runs(node) and not planned.classes[node].is_builtin and not job.has_failed_here
    if is_packs and planned.samplers != {node} and job.gpu in job.plan.pack_jobs:
        value = planned.child_prompt[node]
        state.backoffs.count(Scope(Attempt.GUEST_NODE, job.gpu, gaps.name_need(value)), reason)
        state.outdate_plans(includes_latest=True)
        state.notes.report(Reason.GUEST_LEAVES_NODE(name=value["class_type"], gpu=job.gpu, cause=reason))
        return True
    if job.plan.find_job(WorkerKind.CONSENTING) in (None, planned):
        return False
    scope = backoffs.identify_pack_job(job.plan, job.gpu)
    if not state.backoffs.is_suspended(scope):  # One cause may end several jobs.
        state.backoffs.count(scope, reason)
    state.notes.report(Reason.GUEST_LEAVES_PACKS(gpu=job.gpu, cause=reason))
    return True


def distrust_guest(state: State, job: Job, reason: str) -> None:
    """Keeps a workflow from a guest whose nodes have other keys. That PC may be the cause."""
    for other in list(state.jobs.values()):
        is_kept = state.jobs.get(other.plan.key) is other  # A restart of the guest drops its running job.
        if is_kept and other.is_guest and other.gpu == job.gpu and other.plan.structure == job.plan.structure:
            fail_direct(state, other, f"of {reason}", failures.ADOPTION)


def _has_failed_in_pack(job: Job) -> bool:
    """Returns whether a job has failed in a pack's node, which a plan without that node avoids."""
    kind = job.plan.classes.get(job.failed_node)
    is_node_failure = job.failure is not None and job.failure.stage == failures.NODE
    is_local = not job.is_guest or job.has_failed_here  # Another PC may only lack a file or a library.
    return job.purpose.has_results and is_node_failure and is_local and kind is not None and not kind.is_builtin


def is_workers_fault(job: Job) -> bool:
    """Returns whether a job has failed, other than in a node that uses no model and so fails on any GPU."""
    if job.failure is None or _has_failed_in_pack(job):
        return False
    if job.is_guest and not job.has_failed_here:  # Any node may fail only on that PC.
        return job.failure.stage not in failures.OUTAGE_STAGES
    value = job.cut.prompt.get(job.failed_node)
    if value is None or job.failed_node in job.own_plan.users_loaders:
        return True
    return not job.plan.objects.isdisjoint(graph.links(value).values())


def give_up(state: State, job: Job, reason: str) -> None:
    """Drops the running prompt's job. It counts as a failure if that job has stalled."""
    if job.is_sent and stalls.has_stalled(state, job):
        fail(state, job, Reason.JOB_STALLED(gpu=job.gpu))
    drop(state, job, reason)


def fail(state: State, job: Job, reason: Clause) -> None:
    """Leaves a job's prompt to ComfyUI, unless its GPU has left."""
    state.backoffs.count(Scope(Attempt.ANY_JOB, job.gpu), reason)
    state.notes.report(Reason.COMFYUI_COMPUTES_QUEUED(cause=reason))
    for item in state.items:
        if item.plan.key == job.plan.key:
            item.is_refused = job.gpu in state.household.others
            state.records.note_reason(item.id, reason)
    if state.is_taken(job):
        state.pool.cancel(state.now, job, reason)  # The prompt can use the results that have arrived.
    else:
        drop(state, job, reason)


def finish(state: State, job: Job) -> None:
    """Learns from the end of a prompt's job."""
    state.switch.record(job)
    has_loaded = job.purpose is Purpose.WARM_UP and job.pace.change is Change.FILES  # Also between its steps.
    if not job.error and not has_loaded:
        state.forecast.record_end(state.now, job.plan, job.gpu, job.pace)
    has_new_input = _leave_failed_node_to_comfyui(state, job)
    if job.has_sampled:
        state.backoffs.clear(Attempt.ANY_JOB, gpu=job.gpu)
        state.backoffs.forget(backoffs.identify_work(job.plan, job.gpu))
        if job.failure is not None:
            state.failures.keep(state.now, job.gpu, job.failure)
        if job.error:
            state.notes.report(Reason.SOME_EARLY_INPUTS(cause=job.error))
    elif has_new_input:
        state.switch.forget_idle_warm_up(job.plan, job.gpu)
        drop(state, job, "it starts again with an output of ComfyUI")
    else:
        count_failure(state, job)
        fail(state, job, Reason.JOB_FAILED(gpu=job.gpu, error=job.error))


def _leave_failed_node_to_comfyui(state: State, job: Job) -> bool:
    """Returns whether a job has failed in a data node, or in a pack's node that it could do without.

    Later plans then leave that class to ComfyUI.
    Such a node may read something that only ComfyUI's process has, such as an upload. The next prompt has another one.
    """
    node = job.failed_node
    is_avoidable = job.has_failed_in_data_node or _has_failed_in_pack(job)
    if job.failure is None or job.failure.stage != failures.NODE or not is_avoidable:
        return False
    if node in job.cut.sent:  # ComfyUI has run it already, so the next job would be the same.
        return False
    name = job.item.prompt[node]["class_type"]
    state.backoffs.count(Scope(Attempt.DATA_NODE, work=job.plan.digests[node]), name)
    state.outdate_plans(includes_latest=True)
    if not job.has_sampled:
        state.failures.keep(state.now, job.gpu, job.failure)
        if job.has_failed_in_data_node:
            state.notes.report(Reason.COMFYUI_RUNS_INPUT(name=name, cause=job.error))
        else:
            state.notes.report(Reason.COMFYUI_RUNS_NODE(name=name, cause=job.error))
    return True


def count_failure(state: State, job: Job) -> None:
    """Counts the failure that a job's child has reported. An outage is only kept for the report."""
    if job.failure is None:
        return
    if job.failure.stage in failures.OUTAGE_STAGES:
        state.failures.keep(state.now, job.gpu, job.failure)
    else:
        state.count_failure(backoffs.identify_work(job.plan, job.gpu), job.failure)

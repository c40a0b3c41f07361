# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Handles the events about the cluster: GPUs that join, leave, change or fail a check."""

from __future__ import annotations

import dataclasses

from ...prompts import graph
from ...prompts.plan import Mode
from ..reasons import Reason
from . import events
from .actions import FailForwards
from .gpus import Candidates, Household
from .retries import backoffs, failures
from .retries.backoffs import Attempt
from .state import State
from .timing.estimates import TOGETHER
from .timing.forecast import HERE
from .workers import jobs, ownership
from .workers.job import ClusterFault

FREED_BYTES = 512 << 20  # A GPU's free memory must rise by this much before work that did not fit is tried again.


def read_cluster(state: State, event: events.ClusterRead) -> None:
    previous = state.household
    _set_candidates(state, event)
    _set_household(state, event.household)
    _leave_lost_gpus(state)
    _forget_outdated_failures(state, previous)
    if devices := sorted(gpu.identity.device for gpu in state.household.usable):
        state.forecast.times.set_device(TOGETHER, graph.digest(devices))
    if not state.pool.direct_gpus <= set(state.household.others):  # Its child must free it before the next tick.
        ownership.update(state)


def read_exclusions(state: State, event: events.ExclusionsRead) -> None:
    _set_household(state, dataclasses.replace(state.household, excluded=event.excluded))


def _set_candidates(state: State, event: events.ClusterRead) -> None:
    """Ignores the workflows whose deployments have changed during the reading."""
    unknown = Candidates(spare_count=max((listed.spare_count for listed in event.candidates.values()), default=0))
    forward_seconds = {}
    for models, workflow in state.workflows.known.items():
        is_current = models in event.candidates and event.demands[models].models == state.describe_demand(models).models
        before = workflow.candidates
        current = event.candidates[models] if is_current else unknown
        workflow.candidates = current
        workflow.is_blocked = models in event.blocked
        if current.home or not current.spare_count:
            for lost in before.seconds.keys() - current.seconds.keys():  # It gets a job as soon as it returns.
                state.backoffs.clear(Attempt.ANY_JOB, gpu=lost)
                state.forecast.forget_replica(models, lost)
        forward_seconds[models] = {HERE: current.home_seconds, **current.all_seconds}
    state.forecast.set_cluster_seconds(forward_seconds)


def _set_household(state: State, household: Household) -> None:
    """Discards all answers of the GPUs that have failed a check, including those of finished jobs."""
    if set(household.excluded) - set(state.household.excluded):
        state.epoch += 1  # The children's caches hold texts that such a GPU has encoded.
    were_on = {gpu.name for gpu in state.household.gpus if gpu.is_on}
    switched_off = {gpu.name for gpu in household.gpus if not gpu.is_on}
    state.gpus_to_free = (state.gpus_to_free | were_on) & switched_off
    state.household = household
    if state.running is not None and state.running.gpu in household.excluded:
        state.outbox.add(FailForwards(state.running.gpu, Reason.GPU_EXCLUDED(gpu=state.running.gpu)))
    for job in list(state.jobs.values()):
        if state.is_excluded(job.plan, job.gpu):
            jobs.drop(state, job, "its GPU has failed a check, or is left out")


def _leave_lost_gpus(state: State) -> None:
    """A deployment that only one GPU may run would wait for that GPU."""
    others = state.household.others
    running = state.running
    if running is not None and running.gpu and running.gpu not in others and not running.route.is_required:
        gpu = state.household.find(running.gpu)
        absence = gpu.absence if gpu else ""
        reason = Reason.LEFT_OUT(gpu=running.gpu, absence=absence) if absence else Reason.GPU_SILENT(gpu=running.gpu)
        state.outbox.add(FailForwards(running.gpu, reason))
    for job in state.list_active_jobs():
        if job.plan.mode is not Mode.OTHER_PCS or job.gpu in others:
            continue
        job.cluster_fault = ClusterFault.OUTAGE
        gpu = state.household.find(job.gpu)
        if gpu is not None and gpu.lost_cause:
            job.failure = failures.Failure("device", Reason.GPU_UNUSABLE(gpu=job.gpu), gpu.lost_cause)
            state.count_failure(backoffs.identify_work(job.plan, job.gpu), job.failure)
        if gpu is not None and gpu.absence:
            jobs.fail(state, job, Reason.JOB_LEFT_OUT(gpu=job.gpu, absence=gpu.absence))
        else:
            jobs.fail(state, job, Reason.JOB_LOST_WITH_PC(gpu=job.gpu))
        state.backoffs.clear(Attempt.ANY_JOB, gpu=job.gpu)
        state.switch.forget_idle_warm_up(job.plan, job.gpu)
    for scope in state.backoffs.list_causes(Attempt.ENCODER):  # The GPU's leaving may have caused its refusal.
        if scope.gpu not in others and not state.jobs:  # New plans would drop all jobs.
            state.backoffs.forget(scope)
            state.outdate_plans(includes_latest=True)


def _forget_outdated_failures(state: State, previous: Household) -> None:
    """A GPU gets new attempts with another driver or version, and with clearly more memory if it was full."""
    had_guests = {gpu.name for gpu in previous.gpus if gpu.accepts_guests}
    filled_by_others = {gpu.name for gpu in previous.gpus if gpu.is_full}
    causes = state.backoffs.list_causes(Attempt.WORK).items()
    too_full = {scope.gpu for scope, cause in causes if cause.stage in failures.FULL_GPU_STAGES}
    for gpu in state.household.gpus:
        if gpu.accepts_guests and gpu.name not in had_guests:  # Its PC has restarted, perhaps after an update.
            state.backoffs.clear(Attempt.DIRECT, gpu=gpu.name)
            state.versions.of_guests.pop(gpu.name, None)
        if gpu.lost_cause:  # Its identity is incomplete until it is opened again.
            continue
        was_full = gpu.name in too_full
        least_bytes = min(gpu.free_bytes, state.least_free_bytes.pop(gpu.name, gpu.free_bytes))
        has_changed = state.identities.get(gpu.name, gpu.identity) != gpu.identity
        is_freed_by_others = gpu.name in filled_by_others and not gpu.is_full
        if has_changed or is_freed_by_others or was_full and gpu.free_bytes - least_bytes >= FREED_BYTES:
            state.backoffs.clear(Attempt.WORK, Attempt.ANY_JOB, gpu=gpu.name)
        elif was_full:
            state.least_free_bytes[gpu.name] = least_bytes
        state.identities[gpu.name] = gpu.identity
        state.forecast.times.set_device(gpu.name, gpu.identity.device)

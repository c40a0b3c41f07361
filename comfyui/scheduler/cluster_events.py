# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Handles the events about the cluster: GPUs that join, leave, change or fail a check."""

from __future__ import annotations

import dataclasses

from ..prompts import graph
from . import events
from .gpus import Household
from .reasons import Reason
from .retries import backoffs, failures
from .retries.backoffs import Attempt
from .state import State
from .timing.estimates import TOGETHER
from .workers import jobs, ownership


def read_cluster(state: State, event: events.ClusterRead) -> None:
    previous = state.household
    _set_household(state, event.household)
    _stop_lost_split_model(state)
    _leave_lost_gpus(state)
    _forget_outdated_failures(state, previous)
    if devices := sorted(gpu.identity.device for gpu in state.household.usable):
        state.forecast.times.set_device(TOGETHER, graph.digest(devices))
    if not state.pool.direct_gpus <= set(state.household.others):  # Its child must free it before the next tick.
        ownership.update(state)


def read_exclusions(state: State, event: events.ExclusionsRead) -> None:
    _set_household(state, dataclasses.replace(state.household, excluded=event.excluded))


def _set_household(state: State, household: Household) -> None:
    """Discards all results of the GPUs that have failed a check, including those of finished jobs."""
    if set(household.excluded) - set(state.household.excluded):
        state.epoch += 1  # The children's caches hold texts that such a GPU has encoded.
    were_on = {gpu.name for gpu in state.household.gpus if gpu.is_on}
    switched_off = {gpu.name for gpu in household.gpus if not gpu.is_on}
    state.gpus_to_free = (state.gpus_to_free | were_on) & switched_off
    state.household = household
    if (running := state.running) is not None and running.gpu in household.excluded:
        running.gpu_loss = Reason.GPU_EXCLUDED(gpu=running.gpu)
    for job in list(state.jobs.values()):
        if job.gpu in household.excluded:
            jobs.drop(state, job, "its GPU has failed a check")


def _stop_lost_split_model(state: State) -> None:
    """The coordinator would hold the requests of a deployment that only one GPU may run until that GPU returns."""
    running = state.running
    if running is None or not running.gpu or running.gpu_loss or running.route.is_required:
        return
    if running.gpu not in state.household.others:
        gpu = state.household.find(name := running.gpu)
        absence = gpu.absence if gpu else ""
        running.gpu_loss = Reason.LEFT_OUT(gpu=name, absence=absence) if absence else Reason.GPU_SILENT(gpu=name)


def _leave_lost_gpus(state: State) -> None:
    for job in state.list_active_jobs():
        if job.gpu in state.household.others:
            continue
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


def _forget_outdated_failures(state: State, previous: Household) -> None:
    """A GPU gets new attempts with another driver or version."""
    had_guests = {gpu.name for gpu in previous.gpus if gpu.accepts_guests}
    for gpu in state.household.gpus:
        if gpu.accepts_guests and gpu.name not in had_guests:  # Its PC has restarted, perhaps after an update.
            if state.proofs.lacking_classes.pop(gpu.name, None) is not None:
                state.outdate_plans()
            state.backoffs.clear(Attempt.DIRECT, Attempt.GUEST_NODE, Attempt.WITH_PACKS, gpu=gpu.name)
            state.proofs.versions.pop(gpu.name, None)  # The next job reports it again.
        if gpu.lost_cause:  # Its identity is incomplete until it is opened again.
            continue
        if state.identities.get(gpu.name, gpu.identity) != gpu.identity:
            state.backoffs.clear(Attempt.WORK, Attempt.ANY_JOB, Attempt.DIRECT, gpu=gpu.name)
        state.identities[gpu.name] = gpu.identity
        state.forecast.times.set_device(gpu.name, gpu.identity.device)

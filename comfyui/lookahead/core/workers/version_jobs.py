# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Has a guest with another version of ComfyUI prove itself, by repeating a prompt while ComfyUI is idle.

Such a job is one of State.tests, like the automatic check. Unlike that, it takes the GPU from the agent.
"""

from __future__ import annotations

from ....prompts.plan import Plan
from .. import events
from ..placement import filters
from ..queued import list_held
from ..retries.versions import Reference
from ..state import State
from . import jobs
from .job import Purpose


def note_version(state: State, event: events.GuestVersionRead) -> None:
    """Withdraws the jobs that have begun before the guest's version was known, without a backoff."""
    if event.version is None:
        state.versions.of_guests.pop(event.gpu, None)
        return
    state.versions.of_guests[event.gpu] = event.version
    for job in state.list_active_jobs():
        if job.is_guest and job.gpu == event.gpu and filters.lacks_only_proof(state, job.plan, job.gpu):
            jobs.withdraw(state, job, "its guest has another version of ComfyUI")
    state.outbox.tick_soon()


def wants_reference(state: State, plan: Plan) -> bool:
    kept = state.versions.reference
    is_kept = kept is not None and kept.item.plan.version_key == plan.version_key
    return not is_kept and any(filters.lacks_only_proof(state, plan, gpu) for gpu in state.versions.of_guests)


def keep_reference(state: State, event: events.ReferenceMade) -> None:
    state.versions.reference = Reference(event.item, event.results)


def list_due(state: State) -> list[str]:
    """Returns the GPUs whose guests should repeat the reference now."""
    if not state.is_comfyui_idle or state.list_active_jobs() or not state.settings.uses_other_gpus:
        return []
    return _list_unproven(state)


def _list_unproven(state: State) -> list[str]:
    """Returns the GPUs that need the reference. A repeat of an earlier workflow would evict the latest one's models."""
    reference = state.versions.reference
    if reference is None or state.latest is None or reference.item.plan.files != state.latest.plan.files:
        return []
    known = (gpu for gpu in state.household.others if gpu in state.versions.of_guests)
    return [gpu for gpu in known if filters.lacks_only_proof(state, reference.item.plan, gpu)]


def start_due(state: State) -> None:
    if state.is_comfyui_idle and not _list_unproven(state):
        state.versions.reference = None  # It can hold a decoded video.
    for gpu in list_due(state):
        child = state.pool.choose_child(gpu) if gpu in state.pool.guest_gpus else None
        if child is None or any(job.gpu == gpu for job in state.tests):
            continue
        assert state.versions.reference is not None
        item, results = state.versions.reference
        plan = state.find_job(item.plan, gpu)
        assert plan is not None
        cut = plan.cut((list_held(item.plan, plan, state.held) & plan.inputs.keys()).__contains__)
        if cut.missing:
            state.versions.reference = None
            return
        job = jobs.create(state, item, cut, gpu, Purpose.VERSION, "its version of ComfyUI is not proven for it")
        job.subject = results
        state.tests.append(job)
        jobs.prepare(state, job, child, state.held)

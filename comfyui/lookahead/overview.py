# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Describes the state of sampling ahead for the sidebar. The caller holds the lock."""

from __future__ import annotations

from typing import Any

from ..forwards import replicas
from ..prompts.plan import Mode, Plan
from . import choices, failures, health, reasons
from .forecast import HERE
from .old_state import State
from .queued import Queued
from .readiness import Readiness

MAX_RECORDS = 10  # that the tab shows
SILENT_SECONDS = 30.0  # without a message or a request, after which a child is not loading a model on the cluster
SILENT_CHILD = "The process that samples ahead hangs, or runs a slow node. It restarts after five minutes without progress."


def describe(state: State, proofs: Readiness, copy_progress: str) -> dict[str, Any]:
    items = [*([state.running.item] if state.running else []), *state.window, *filter(state.has_job, [state.guess])]
    is_active = bool(state.jobs or state.list_spare())
    return {
        "prompts": [_describe_prompt(state, item) for item in items if is_active and item is not None],
        "note": state.setbacks.note or _explain(state, copy_progress),
        "readiness": health.describe_readiness(state, proofs),
        "failures": health.describe_failures(state),
        "records": [record.describe() for record in list(state.records.recent)[-MAX_RECORDS:]],
        "other_pcs": list(state.household.others),
        "warm_pcs": state.switch.list_complete(state.latest.plan) if state.latest else [],
        "returned": state.switch.list_returns(),
        "packs": reasons.describe_packs(state.catalog.imports),
    }


def _explain(state: State, copy_progress: str) -> str:
    """Returns why no PC works on a queued prompt, or "" if there is no queue or a PC does."""
    if copy_progress:
        return f"{copy_progress}."
    if loading := next((job for job in state.jobs.values() if job.is_loading), None):
        if state.clock() - loading.pace.last_report > SILENT_SECONDS and not state.pool.awaits_cluster(loading):
            return SILENT_CHILD
        return f"{loading.machine} is copying and loading the models of this workflow."
    if state.jobs or not state.queue.queue:
        return ""
    if state.latest is None or state.running is not None and state.running.item.plan.is_empty:
        return f"Nothing is sampled ahead: {reasons.NO_LOADER}." if state.settings.uses_other_pcs and state.running else ""
    if state.pool.idle_count and state.list_spare() and choices.make_schedule(state, needs_inputs=True).assignments:
        return ""  # a job is about to start
    return f"Nothing is sampled ahead: {find_idle_reason(state, state.latest.plan)}."


def _find_blocking_failure(state: State, found: Plan) -> str:
    if (series := state.failures.find(failures.CHILD)) is not None and not state.pool.ready_count:
        return series.latest.summary
    by_machine = [state.failures.find(failures.identify_work(found, machine)) for machine in state.household.others]
    return by_machine[0].latest.summary if by_machine and by_machine[0] and all(by_machine) else ""


def find_idle_reason(state: State, found: Plan) -> str:
    """Returns a clause about why the other PCs get no job with this plan."""
    conditions = reasons.Conditions(
        is_enabled=state.settings.samples_ahead,
        has_returned=state.switch.has_returned(found),
        has_own_models=found.mode is Mode.OTHER_PCS,
        has_same_weights=state.has_same_weights,
        has_same_models=bool(state.window),
        has_new_samplers=any(item.plan.sampler_digests - found.sampler_digests for item in state.window),
        failure=_find_blocking_failure(state, found),
        is_paused=state.setbacks.is_paused(found),
        shortage=state.shortage,
        has_child=bool(state.pool.ready_count),
        has_inputs=any(map(state.has_inputs, state.window)),
        has_slow_replay=state.has_slow_replay(found),
        has_forecast=bool(state.forecast.seconds(found, HERE)),
        copy_progress=replicas.describe_copies(),
    )
    return reasons.explain(conditions, state.machines)


def _describe_prompt(state: State, item: Queued) -> dict[str, Any]:
    job, running = state.jobs.get(item.plan.key), state.running if state.running and state.running.item is item else None
    if job is not None and not job.is_loading and (job.has_sampled or not job.is_done):
        step, steps = job.pace.done, job.pace.count_steps(item.plan)
        phase = "done" if job.is_done else "encoding" if not step else "sampling" if step < steps else "decoding"
        entry = item.describe(job.machine, "running" if running else phase, step, steps)
        return {**entry, "number": None, "is_next": True} if item is state.guess else entry
    if running is not None:
        machine = running.replay and running.replay.machine or ", ".join(state.machines.home)
        return item.describe(machine, "running", running.pace.done, running.pace.count_steps(item.plan))
    return {**item.describe("", "waiting", 0, item.plan.steps), **({"number": None} if item is state.guess else {})}

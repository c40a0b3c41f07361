# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Describes the state of sampling ahead for the tab."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from ..gpus import GPU, SWITCHED_OFF
from ..placement import outlook
from ..placement.explanations import find_idle_reason
from ..queued import Queued
from ..reasons import Clause, Reason
from ..records import Record
from ..retries import backoffs, stalls
from ..state import State
from . import activities, health, packs, route_view

MAX_RECORDS = 10  # The tab shows so many.
DIRECT = "It computes with ComfyUI's own code."
SPLIT = "distorch's agent computes on it if you choose it, or if ComfyUI cannot run a prompt."


class Texts(NamedTuple):
    """The parts of the tab that only the driver knows."""

    copies: tuple[activities.Copy, ...] = ()  # These are the copies for the switch's jobs.
    find_label: Callable[[Queued], str] = lambda item: ""


def describe(state: State, texts: Texts) -> dict[str, Any]:
    items = [state.running.item] if state.running else []
    items += state.window
    if state.guess is not None and state.has_job(state.guess):
        items.append(state.guess)
    is_active = bool(state.jobs or state.list_spare() or state.running and state.running.gpu)
    by_gpu = activities.find_activities(state, texts.find_label)
    return {
        "activities": {gpu: activity._asdict() for gpu, activity in by_gpu.items()},
        "copies": [copy._asdict() for copy in texts.copies],
        "idleness": _describe_idleness(state),
        "switches": {"uses_other_gpus": state.settings.uses_other_gpus, "prepares_next": state.settings.prepares_next},
        "setback": state.notes.latest,
        "prompts": [_describe_prompt(state, item, texts.find_label(item)) for item in items if is_active],
        "note": state.notes.latest or _explain(state, texts),
        "route": route_view.describe(state),
        "readiness": health.describe_readiness(state),
        "failures": health.describe_failures(state),
        "records": list(map(_describe_record, list(state.records.recent)[-MAX_RECORDS:])),
        "gpus": [_describe_gpu(state, gpu) for gpu in state.household.gpus],
        "other_pcs": list(state.household.others),
        "warm_pcs": state.switch.list_complete(state.latest.plan) if state.latest else [],
        "returned": state.switch.list_returns() + route_view.list_notices(state),
        "packs": packs.describe(state.plan_rules.imports, state.settings.declined_packs),
    }


def _describe_record(record: Record) -> dict[str, Any]:
    return {
        **record.describe(),
        "unix_time": record.unix_time,
        "warning": record.warning,
        "file": record.files[0]._asdict() if record.files else None,
        "file_count": len(record.files),
    }


def _describe_gpu(state: State, gpu: GPU) -> dict[str, Any]:
    absence = gpu.absence or ("it has failed a check" if gpu.name in state.household.excluded else "")
    if not absence and state.latest is not None:
        scope = backoffs.identify_work(state.latest.plan, gpu.name)
        failure = state.backoffs.find_cause(scope)
        absence = failure.summary if failure and state.backoffs.is_suspended(scope) else ""
    plan = state.latest.plan if state.latest and state.latest.plan.loaders else None
    cause = state.explain_no_worker(plan, gpu.name).removesuffix(".")
    engine_text = f"It takes no queued prompts, because {cause}. {SPLIT}" if cause else DIRECT
    if plan is not None and not state.has_engine(plan, gpu.name):
        engine_text = f"This workflow needs ComfyUI's own code, which does not run on it, because {cause}."
    return {
        "key": gpu.key,
        "name": gpu.name,
        "model": gpu.model,
        "is_local": gpu.is_local,
        "is_on": gpu.is_on,
        "is_declined": gpu.absence == SWITCHED_OFF,  # Otherwise a GPU that is off has that state by default.
        "is_full": gpu.is_full,
        "is_used": not absence,
        "reason": health.write_sentence(absence, state) if absence else "",
        "engine": "agent" if cause else "comfyui",
        "engine_text": engine_text,
        "worker_obstacle": health.write_sentence(cause, state) if cause else "",
        "has_tested_agent": health.has_tested_agent(state, gpu),
        "can_retry": bool(state.explain_direct_backoff(plan, gpu.name) or state.list_failed_needs(gpu.name)),
    }


def _explain(state: State, texts: Texts) -> str:
    """Returns why no GPU works on a queued prompt, or "" if there is no queue or a GPU does."""
    if stalled := activities.list_stalled_gpus(state):
        return f"{stalls.describe(stalled[0])}."
    if texts.copies:
        return " ".join(f"{copy.describe()}." for copy in texts.copies)
    if loading := next((job for job in state.jobs.values() if job.is_loading), None):
        return f"{loading.gpu} is copying and loading the models of this workflow."
    if state.jobs or not state.queue_length:
        return ""
    if state.latest is None or state.running is not None and state.running.item.plan.is_empty:
        has_tried = state.settings.uses_other_gpus and state.running is not None
        return f"Nothing is sampled ahead: {Reason.NO_LOADER()}." if has_tried else ""
    if state.pool.list_idle() and state.list_spare() and outlook.make_schedule(state, needs_inputs=True).assignments:
        return ""  # A job is about to start.
    return f"Nothing is sampled ahead: {find_idle_reason(state, state.latest.plan)}."


def _describe_idleness(state: State) -> dict[str, Any]:
    """Returns why a usable GPU has no job. The reason is a sentence, or "" while no prompt waits."""
    clause = _explain_idle_gpu(state) if state.queue_length else ""
    return {
        "starts_early": state.settings.samples_ahead,
        "has_returned": state.latest is not None and state.switch.has_returned(state.latest.plan),
        "reason": health.write_sentence(clause.removesuffix("."), state) if clause else "",
    }


def _explain_idle_gpu(state: State) -> str:
    if state.latest is None or state.running is not None and state.running.item.plan.is_empty:
        return Reason.NO_LOADER() if state.running else ""
    if state.window and all(map(state.has_job, state.window)):
        return "other GPUs have taken all queued prompts"
    if state.pool.list_idle() and state.list_spare() and outlook.make_schedule(state, needs_inputs=True).assignments:
        return "a prompt is about to start on an idle GPU"
    if state.notes.latest:
        return state.notes.latest
    reason = find_idle_reason(state, state.latest.plan)
    is_sooner_here = isinstance(reason, Clause) and reason.reason is Reason.SOONER_HERE
    return "the other GPUs are expected to finish sooner" if state.jobs and is_sooner_here else reason


def _describe_prompt(state: State, item: Queued, label: str) -> dict[str, Any]:
    job = state.jobs.get(item.plan.key)
    running = state.running if state.running and state.running.item is item else None
    if running is not None and running.is_placed and job is not running.job:  # That job only warms its GPU up.
        job = None
    entry = {"id": item.id, "number": None if item is state.guess else item.number, "label": label}
    if job is not None and not job.is_loading and (job.has_sampled or not job.is_done):
        step = job.pace.done
        steps = job.pace.count_steps(item.plan)
        activity = "done" if job.is_done else "encoding" if not step else "sampling" if step < steps else "decoding"
        entry |= {"machine": job.gpu, "state": "running" if running else activity, "step": step, "steps": steps}
        return {**entry, "is_next": True} if item is state.guess else entry
    if running is not None:
        gpu = running.gpu or running.route.gpu
        steps = running.pace.count_steps(item.plan)
        return {**entry, "machine": gpu, "state": "running", "step": running.pace.done, "steps": steps}
    return {**entry, "machine": "", "state": "waiting", "step": 0, "steps": item.plan.steps}

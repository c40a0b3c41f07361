# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Explains where a prompt has run, for its record."""

from __future__ import annotations

from ...prompts.plan import Mode, Plan
from . import options, reasons, records
from .events import PromptEnded
from .placement import pins
from .queued import Queued, Running
from .retries import backoffs
from .state import State
from .timing.forecast import HERE
from .workers.job import Purpose

JOB_REASONS = {Purpose.GUESS: "it was prepared as the next image", Purpose.CHOSEN: "you chose this GPU"}


def explain_missing_job(state: State, item: Queued) -> str:
    """Returns why no other GPU has a job for the prompt that is about to begin."""
    plan = item.plan
    if plan.is_empty and not state.settings.uses_other_gpus and not item.run_on:
        return "the switch Use my other GPUs is off"
    if not plan.targets:
        return plan.obstacle or reasons.NO_LOADER
    if reason := state.explain_no_taker(plan):
        return reason
    if reason := state.records.find_reason(item.id):
        return reason
    if not state.records.has_waited(item.id):
        return "ComfyUI was idle when it was queued"
    if loading := next((job for job in state.jobs.values() if job.is_loading), None):
        return f"{loading.gpu} was still copying and loading the models"
    if state.jobs:
        return "the other GPUs had other prompts to sample"
    if state.latest is None:
        return "it was the first prompt with a sampler"
    return find_idle_reason(state, state.latest.plan)  # The tab had this during the previous prompt.


def explain_result(running: Running, end: PromptEnded) -> tuple[str, str]:
    """Returns the place where a finished prompt was sampled, and the reason."""
    plan = running.item.plan
    job = running.taken_job
    route = running.route
    if running.is_rescued:
        return route.gpu or records.CLUSTER, "it continued there after this GPU had run out of memory"
    if end.fallback_reason:
        return records.COMFYUI, f"it continued on ComfyUI's own model after an error: {end.fallback_reason}"
    if plan.loaders and not end.has_run_sampler:
        return records.COMFYUI, "no sampler ran, because ComfyUI had the result or the prompt ended early"
    if job is not None and end.has_hits:
        reason = route.reason if job.purpose is Purpose.ROUTED else JOB_REASONS.get(job.purpose, "it was sampled ahead")
        return job.gpu, reason if running.job else f"{reason} in part, and then differed from its job"
    if running.gpu:
        reason = route.reason if route.gpu else JOB_REASONS[Purpose.CHOSEN]
        return running.gpu, "it differed from its job, and was sampled again" if job else reason
    if plan.mode is Mode.SHARED and end.is_substituted:
        return records.CLUSTER, route.reason
    if plan.mode is Mode.EXPLICIT and plan.loaders:
        return records.CLUSTER, "the workflow has one of distorch's loaders"
    return records.COMFYUI, running.local_reason


def _find_blocking_failure(state: State, plan: Plan) -> str:
    if (failure := state.backoffs.find_cause(backoffs.CHILD)) is not None and not state.pool.ready_count:
        return failure.summary
    by_gpu = [state.backoffs.find_cause(backoffs.identify_work(plan, gpu)) for gpu in state.household.others]
    return by_gpu[0].summary if by_gpu and by_gpu[0] and all(by_gpu) else ""


def _explain_choice(state: State, plan: Plan) -> str:
    choice = pins.find_choice(state.settings, plan)
    if choice == options.THIS_GPU:
        return "you chose This GPU only"
    if obstacle := state.explain_no_taker(plan):
        return obstacle
    return "the GPUs compute each image together" if choice != options.UNCHOSEN and plan.mode is Mode.SHARED else ""


def find_idle_reason(state: State, plan: Plan, copy_progress: str = "") -> str:
    """Returns a clause about why the other GPUs get no job with this plan."""
    absent = [gpu for gpu in state.household.gpus if gpu.absence and plan.mode is Mode.OTHER_PCS]
    conditions = reasons.Conditions(
        is_enabled=state.settings.samples_ahead,
        choice=_explain_choice(state, plan),
        has_returned=state.switch.has_returned(plan),
        has_own_models=plan.mode is Mode.OTHER_PCS,
        has_same_weights=state.has_same_weights,
        has_same_models=bool(state.window),
        has_new_samplers=any(item.plan.sampler_digests - plan.sampler_digests for item in state.window),
        failure=_find_blocking_failure(state, plan),
        is_paused=state.is_paused(plan),
        absence=f"{absent[0].name} is left out, because {absent[0].absence}" if absent else "",
        shortage=state.shortage,
        has_child=bool(state.pool.ready_count),
        has_inputs=any(map(state.has_inputs, state.window)),
        has_slow_replay=state.has_slow_replay(plan),
        has_forecast=bool(state.forecast.seconds(plan, HERE)),
        copy_progress=copy_progress,
    )
    return reasons.explain(conditions, state.candidates)

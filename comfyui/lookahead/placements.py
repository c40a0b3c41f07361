# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Explains where a prompt has run, for its record. The caller holds the lock."""

from __future__ import annotations

from ..prompts.plan import Mode
from . import overview, reasons, records
from .old_state import State
from .pool import Job, Purpose
from .queued import Queued, Running


def explain_missing_job(state: State, item: Queued) -> str:
    """Returns why no other PC has a job for the prompt that is about to begin."""
    plan = item.plan
    if plan.is_empty and not state.settings.uses_other_pcs and not item.run_on:
        return "the switch Use my other PCs is off"
    if not plan.targets:
        return plan.obstacle or reasons.NO_LOADER
    if reason := state.records.find_reason(item.id):
        return reason
    if not state.records.has_waited(item.id):
        return "this PC was idle when it was queued"
    if loading := next((job for job in state.jobs.values() if job.is_loading), None):
        return f"{loading.machine} was still copying and loading the models"
    if state.jobs:
        return "the other PCs had other prompts to sample"
    if state.latest is None:
        return "it was the first prompt with a sampler"
    return overview.find_idle_reason(state, state.latest.plan)  # as the tab did during the previous prompt


def explain_declined_job(state: State, job: Job) -> str:
    """Returns why the running prompt does not use its job."""
    if job.error:
        return f"its job on {job.machine} ended: {job.error}"
    if not job.pace.done:
        return f"{job.machine} had not made its first step by this prompt's turn"
    if state.has_slow_replay(job.plan):
        return "using finished steps takes as long as computing them"
    return f"this PC was expected to finish it sooner than {job.machine}"


def explain_result(running: Running) -> tuple[str, str]:
    """Returns the place where a finished prompt was sampled, and the reason."""
    plan = running.item.plan
    replay = running.replay
    if running.fallback_reason:
        return records.THIS_PC, f"it continued on ComfyUI's own model after an error: {running.fallback_reason}"
    if plan.loaders and plan.loaders.keys().isdisjoint(running.times.nodes):
        return records.THIS_PC, "no sampler ran, because ComfyUI had the result or the prompt ended early"
    if replay is not None and replay.job is not None and replay.has_hits:
        job = replay.job
        reason = "it was prepared as the next image" if job.purpose is Purpose.GUESS else "it was sampled ahead"
        return job.machine, f"{reason} in part, and then differed from its job" if replay.has_missed else reason
    if replay is not None and replay.machine:
        return replay.machine, "it differed from its job, and was sampled again" if replay.job else "you chose this PC"
    if plan.mode is Mode.SHARED and running.times.is_substituted:
        return records.CLUSTER, "the PCs share the images of this workflow"
    if plan.mode is Mode.EXPLICIT and plan.loaders:
        return records.CLUSTER, "the workflow has one of distorch's loaders"
    return records.THIS_PC, running.local_reason

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Handles the events about the user's settings and ComfyUI's queue."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable

from ..prompts.plan import Mode, Plan
from . import events
from .actions import KeepModels
from .placement import reuse
from .queued import INSTANT_SECONDS
from .retries import backoffs
from .retries.backoffs import Attempt
from .state import WINDOW, State
from .timing import route_times
from .timing.forecast import HERE
from .workers import child_events, jobs, preloads
from .workers.job import Job, Purpose

MAX_WARM_UP_SECONDS = 3600.0  # A PC has this long to copy and load a workflow's files.


def configure(state: State, event: events.SettingsRead) -> None:
    settings = event.settings
    if settings == state.settings:
        return
    if settings.permissions != state.settings.permissions and state.imports.skipped:
        for loss in state.pool.stop_all(state.now):  # A new child imports the packs in order.
            child_events.apply_loss(state, loss)
        state.imports = dataclasses.replace(state.imports, skipped=())
    if not settings.uses_other_gpus:
        state.backoffs.clear(Attempt.SPEEDUP)
    state.settings = settings
    state.routing.homes = {}
    state.outdate_plans()
    state.backoffs.clear(*set(Attempt) - backoffs.ABOUT_WORKFLOWS)
    state.switch.forget_idle_warm_ups()


def replan(state: State, event: events.FilesChanged) -> None:
    state.outdate_plans(includes_latest=True)
    state.outbox.tick_soon()


def retry(state: State, event: events.RetryRequested) -> None:
    """Lets the workflows that have returned to ComfyUI, and all failed work, use the other GPUs again."""
    rules = state.plan_rules
    if state.backoffs.list_causes(Attempt.PACK):  # The running children lack those packs.
        for loss in state.pool.stop_all(state.now):
            child_events.apply_loss(state, loss)
        state.pool.has_started = False
    state.backoffs.clear(*Attempt)
    for item in state.items:
        item.is_refused &= bool(item.unavailable)
    if state.plan_rules != rules:
        state.outdate_plans()
    route_times.forget_failures(state)
    state.switch.forget_idle_warm_ups()
    state.notes.clear()
    state.proofs.revoke_all()
    state.proofs.versions.clear()
    state.outbox.tick_soon()


def restore_times(state: State, event: events.TimesRead) -> None:
    state.forecast.restore(event.times, event.own_device)


def free(state: State, event: events.FreeRequested) -> None:
    """Some clients free memory after each prompt. That is meant for ComfyUI's GPU, and would stop all others."""
    waiting = state.window if state.queue_length and state.household.others else []
    if any(state.is_eligible(item) or state.find_home(item) != HERE for item in waiting):
        state.deferred_free = {**(state.deferred_free or {}), **event.flags}
        state.outbox.add(KeepModels("queued prompts need the models of the other GPUs"))
    else:
        state.deferred_free = None
        preloads.cancel_all(state)
        reuse.forget_all(state)
        state.pool.unload()
        state.routing.loaded = {}
        if event.flags.get("free_memory") and state.held:  # CacheEmptied follows only when the next prompt begins.
            _keep_held(state, ())
            state.outbox.tick_soon()  # The driver then frees its encoded copies.


def _keep_held(state: State, digests: Iterable[str]) -> None:
    """Drops the held outputs of all other nodes, except the inputs of the reference, which a check may repeat."""
    needed = set(digests)
    if (reference := state.proofs.reference) is not None:
        needed.update(reference.item.plan.digests[node] for node in reference.item.plan.input_sockets)
    state.held = {digest: outputs for digest, outputs in state.held.items() if digest in needed}


def read_queue(state: State, event: events.QueueRead) -> None:
    """Updates the window, and drops the jobs and data that no prompt needs any more.

    The window ends before a prompt with distorch's loaders, because its split models may need any GPU.
    """
    if event.revision != state.revision:
        state.outbox.tick_soon()
        return
    state.queue_length = event.length
    state.is_executing = event.taken > 0
    if state.is_between_turns or event.taken > len(state.list_in_flight()):  # The reading may lack a prompt.
        return
    state.has_outdated_plans = False
    if event.latest is not None:
        state.latest = event.latest
        state.is_latest_outdated = False
    settings = state.settings
    state.is_instant &= state.running is not None or state.now - state.last_prompt_end <= INSTANT_SECONDS
    preloads.follow_preview(state, event.guess)
    queued = list(event.prompts[:WINDOW]) if settings.samples_ahead else []
    guesses = [event.guess] if event.guess and state.prepares_next and settings.samples_ahead else []
    state.items = [running.item for running in state.list_in_flight()] + queued + guesses
    planned = [item for item in queued if not item.plan.is_empty]
    count = next((index for index, item in enumerate(planned) if not _is_in_window(state, item.plan)), len(planned))
    state.window = planned[:count]
    state.guess = next((item for item in guesses if _is_in_window(state, item.plan)), None)

    others = [running.item for running in state.list_in_flight() if not running.has_declined_job] + guesses
    keys_in_window = {item.plan.key for item in others + state.window}
    keys_in_queue = {item.plan.key for item in others + planned}
    for key, job in list(state.jobs.items()):
        if key not in (keys_in_queue if job.is_done else keys_in_window) and not _may_continue_alone(state, job):
            jobs.drop(state, job, "no queued prompt needs it")

    latest = [state.latest] if state.latest and (state.running or _may_repeat_latest(state)) else []
    if state.held:
        suspended = [running.item for running in state.suspended.values()]
        needed = {digest for item in latest + suspended + planned + guesses for digest in item.plan.digests.values()}
        needed.update(state.latest.plan.sampler_digests if state.latest else ())  # A next prompt may add an upscaler.
        _keep_held(state, needed)
    reuse.offer(state, [*state.window, *filter(None, [state.preview])])
    if not state.window and not state.running:
        state.notes.end_queue()


def _may_repeat_latest(state: State) -> bool:
    """Returns whether an idle ComfyUI may still need the latest prompt's data for a job."""
    if state.prepares_next or state.jobs:
        return True
    return any(map(state.needs_idle_warm_up, state.household.others))


def _is_in_window(state: State, plan: Plan) -> bool:
    return state.latest is not None and not plan.is_empty and plan.mode is state.latest.plan.mode is Mode.OTHER_PCS


def _may_continue_alone(state: State, job: Job) -> bool:
    """A warm-up without a prompt ends with its first step if other work waits, and otherwise runs to its end."""
    if job.purpose is not Purpose.WARM_UP or job.is_done or state.now - job.pace.start > MAX_WARM_UP_SECONDS:
        return False
    if not state.settings.samples_ahead or state.latest is None:
        return False
    waiting_models = {item.plan.models for item in state.window if state.is_eligible(item)}
    if job.plan.models not in (waiting_models or {state.latest.plan.models}):
        return False
    return job.is_loading or not state.window and state.guess is None

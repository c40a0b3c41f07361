# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Handles a tick: it starts and ends children and jobs, and says when the next tick is due."""

from __future__ import annotations

import math

from ...prompts.plan import NO_JOB
from ...prompts.refusals import Obstacle
from .. import events
from ..actions import FollowCopies, FreeCluster, FreeGPU, SaveTimes, SharePinnedRAM, TickAfter
from ..gpus import GPU
from ..placement import choices, inputs, partners, route_events
from ..reasons import Reason
from ..retries import backoffs, stalls
from ..state import State
from ..timing.pace import Loaded
from . import checks, child_events, lifetimes, ownership, preloads
from .pool import Child

# These are the times between two ticks without an event.
BUSY_SECONDS = 0.25
QUEUED_SECONDS = 5.0  # A GPU may join or leave while no event comes.
IDLE_SECONDS = 30.0


def plan(state: State, tick: events.Tick) -> None:
    state.proofs.needs_built_in_check = tick.needs_built_in_check
    if state.is_between_turns or state.has_outdated_plans:  # The next reading of the queue decides.
        state.outbox.add(TickAfter(BUSY_SECONDS))
        return
    for child in list(state.pool.children.values()):
        stalls.measure_silence(state.now, child, tick.children.get(child.id, events.ChildStatus()))
        if stalls.is_hanging(state, child):
            child_events.apply_loss(state, state.pool.kill_hanging(state.now, child))
    stalls.measure_guest_starts(state, tick.starting_guests)
    for gpu in stalls.list_late_guests(state):
        child_events.apply_loss(state, state.pool.kill_starting_guest(state.pool.find_worker(gpu)))
    stalls.stop_stalled_split_model(state)
    checks.cancel_unwanted(state)
    checks.note_unchecked(state, tick.unchecked)
    lifetimes.forget_agents_models(state)
    route_events.prepare(state)
    inputs.give_up_impossible(state)
    _report_obstacle(state)
    ownership.update(state)
    _resize_pool(state, tick)
    partners.start_jobs(state)
    preloads.start_for_team(state)
    preloads.start_due(state)
    choices.start_jobs(state)
    checks.start_due(state)
    _free_unused_gpus(state)
    _tidy_after_queue(state)
    loading = [job.gpu for job in state.list_active_jobs() if job.is_loading or job.purpose.is_awaited]
    state.outbox.add(FollowCopies(loading))
    state.outbox.add(TickAfter(_choose_interval(state)))


def _free_unused_gpus(state: State) -> None:
    """The cluster unloads only idle models, so a GPU's cancelled job must have ended."""
    in_use = {child.job.gpu for child in state.pool.children.values() if child.job is not None}
    for gpu in sorted(state.gpus_to_free - in_use):
        state.gpus_to_free.remove(gpu)
        if (listed := state.household.find(gpu)) is not None:
            state.outbox.add(FreeGPU(listed.path, "it is switched off"))
        if child := state.pool.find_own(gpu):
            child.loaded = Loaded()


def _tidy_after_queue(state: State) -> None:
    """Frees the memory that was kept for queued prompts, and stores what has been learned."""
    if not state.is_comfyui_idle:
        return
    if state.deferred_free is not None:
        state.outbox.add(FreeCluster(state.deferred_free, "no queued prompt needs the models any more"))
        state.pool.unload()
        state.deferred_free = None
        state.epoch += 1
    if state.forecast.times.has_changed and not state.list_active_jobs():
        state.outbox.add(SaveTimes(state.forecast.times.export()))


def _choose_interval(state: State) -> float | None:
    awaits_edit = state.now - state.edit.since <= preloads.DELAY_SECONDS and state.preview is not None
    if state.pool.is_busy or awaits_edit or state.window and state.household.others:
        return BUSY_SECONDS
    has_pending_proof = checks.list_unproven(state) and not state.backoffs.is_suspended(backoffs.CHILD)
    if state.window or state.list_open_guess() or state.running or has_pending_proof:
        return QUEUED_SECONDS
    return IDLE_SECONDS if state.pool or state.follows_gpus else None


def _report_obstacle(state: State) -> None:
    others = state.household.others
    has_spare = bool(others)
    gpu = next(iter(others), "")
    plans = [item.plan for item in state.list_waiting()]
    untaken = next(filter(state.lacks_taker, plans), None)
    refused = next((plan.refusal for plan in plans if plan.refusal), None)
    left_out = next((job.left_out for plan in plans if (job := state.find_job(plan, gpu)) and job.left_out), None)
    skipped = next((item.plan.refusal for item in state.items if item.plan.is_empty and item.plan.refusal), None)
    if untaken:
        state.notes.report(Reason.NO_EARLY_INPUT(cause=untaken.split))
    elif refused and has_spare:
        state.notes.report(Reason.QUEUE_STAYS(cause=refused))
    elif left_out and has_spare:
        if left_out.obstacle is not Obstacle.FAILS_IN_CHILD or not state.notes.latest:  # That note has the error.
            state.notes.report(Reason.QUEUE_STAYS_IN_PART(cause=left_out))
    elif skipped and state.queue_length and (has_spare or state.settings.uses_other_gpus):
        state.notes.report(Reason.NO_EARLY_INPUT(cause=skipped))


def _count_children(state: State, tick: events.Tick) -> int:
    """Returns how many children are wanted now.

    A child needs seconds of CPU time to start, so a single prompt starts one only for a faster GPU. With the
    switch, the first one starts with ComfyUI, so that the first queue need not wait for it. The child of a lost GPU
    stays until its idle timeout, because that GPU may return.
    """
    if not state.settings.samples_ahead or not state.household.others:
        return 0
    has_work = (
        (tick.has_cache and bool(checks.list_due_built_in(state)))
        or any(map(state.is_eligible, [*state.list_waiting(), *state.list_open_guess()]))
        or any(map(state.needs_idle_warm_up, state.household.others))
        or bool(checks.list_due_repeats(state))
        or (state.preview is not None and state.preview.plan.has_tokens and bool(preloads.list_due(state)))
    )
    if has_work:
        return len(state.household.others)
    is_before_first = state.latest is None and state.running is None and state.settings.uses_other_gpus
    return int(is_before_first and tick.has_cache and not state.pool.has_started)


def _resize_pool(state: State, tick: events.Tick) -> None:
    """Starts at most one process, so that the next tick sees the memory that remains."""
    pool = state.pool
    lifetimes.retest_returned(state)
    wanted = _count_children(state, tick)
    if not wanted or state.is_user_away and not pool.may_start():
        lifetimes.stop_idle(state, tick)
    if not state.settings.samples_ahead:
        for loss in pool.stop_all(state.now):
            child_events.apply_loss(state, loss)
    lifetimes.yield_ram(state, tick)
    direct_gpus = _list_wanted_direct(state, wanted)
    _add_guests_children(state, wanted > len(direct_gpus))
    if waiting := _find_child_due_for_process(state, tick):
        _start_late_process(state, tick, waiting)
    else:
        lacking = (gpu for gpu in direct_gpus if not pool.find_direct(gpu.name) and not state.has_yielded_ram)
        _grow(state, tick, next(lacking, None))
    if (count := pool.count_loaded_direct()) != state.pinning_children:
        state.pinning_children = count
        state.outbox.add(SharePinnedRAM(count))


def _grow(state: State, tick: events.Tick, gpu: GPU | None) -> None:
    """gpu is the most urgent one of the GPUs that need a worker."""
    state.shortage = tick.ram_shortage if gpu else ""
    if state.shortage:
        lifetimes.yield_to_faster_gpu(state, tick)
    elif gpu is not None and state.pool.may_start():
        _start_direct_child(state, gpu)


def _add_guests_children(state: State, are_all_wanted: bool) -> None:
    """Such children have no process yet, and so need no memory. The running prompt's GPU always gets one."""
    pool = state.pool
    chosen = state.running.chosen_gpu if state.running else ""
    for gpu in state.household.others:
        if gpu in pool.guest_gpus and (are_all_wanted or gpu == chosen) and pool.find_own(gpu) is None:
            pool.add_for_guest(state.now, gpu)


def _find_child_due_for_process(state: State, tick: events.Tick) -> Child | None:
    """Returns a guest's child whose job needs a process. So does the open workflow, if that one has the memory."""
    children = [child for child in state.pool.list_for_guests() if not child.has_process]
    if waiting := next((child for child in children if child.lacks_process), None):
        return waiting
    preview = state.preview
    if preview is None or not state.is_comfyui_idle or state.is_user_away:
        return None
    if tick.ram_shortage or not state.pool.may_start():
        return None
    idle = (child for child in children if child.is_idle and state.may_serve(preview, child.gpu))
    return next((child for child in idle if (state.find_job(preview.plan, child.gpu) or NO_JOB).guest_inputs), None)


def _start_late_process(state: State, tick: events.Tick, child: Child) -> None:
    """Refuses the child's job if no process can start."""
    state.shortage = tick.ram_shortage
    if not state.shortage and state.pool.may_start():
        state.pool.start_process(state.now, child, f"a job for {child.gpu} has nodes that run on this PC")
    elif child.job is not None:
        child_events.refuse_job(state, events.JobNotPrepared(child.job.id, state.shortage or Reason.CHILD_FAILS()))


def _list_wanted_direct(state: State, max_count: int) -> list[GPU]:
    """Returns the GPUs that need a worker now. One that the running prompt waits for always does."""
    awaited = state.pool.local_direct_gpus & (state.running.list_awaited_gpus() if state.running else set())
    listed = [gpu for gpu in state.household.usable if gpu.name in state.pool.local_direct_gpus]
    slowdowns = lifetimes.list_fastest_first(state) if len(listed) > 1 else {}
    listed.sort(key=lambda gpu: (gpu.name not in awaited, slowdowns.get(gpu.name, math.inf)))
    return listed[: max(max_count, len(awaited))]


def _start_direct_child(state: State, gpu: GPU) -> None:
    if gpu.holds_agents_model:  # The child needs free memory to open the GPU.
        state.outbox.add(FreeGPU(gpu.name, ownership.TAKEN))
    state.pool.start(state.now, gpu, f"{gpu.name} can run ComfyUI's own models")

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Handles a tick: it starts and ends children and jobs, and says when the next tick is due."""

from __future__ import annotations

import math

from ....prompts import plan as plans
from ....prompts.plan import Cut, Mode
from ...reasons import Reason
from .. import events
from ..actions import EvictWeights, FollowCopies, FreeCluster, FreeGPU, ReserveMemory, SaveTimes, TickAfter
from ..gpus import GPU
from ..placement import binding, choices, inputs, route_events
from ..placement.routes import Engine
from ..retries import backoffs, caps, stalls
from ..state import State
from ..timing.pace import Loaded
from . import child_events, idle_jobs, jobs, lifetimes, ownership, preloads, version_jobs
from .job import Purpose
from .pool import Child
from .worker import Stage

# These are the times between two ticks without an event.
BUSY_SECONDS = 0.25
QUEUED_SECONDS = 5.0  # A GPU may join or leave while no event comes.
IDLE_SECONDS = 30.0
FULL_GPU = Reason.CHILD_LACKS_SPACE()


def plan(state: State, tick: events.Tick) -> None:
    state.routing.group_doubts = tick.group_doubts
    state.proofs.needs_readiness_job = tick.needs_readiness_job
    if state.is_between_turns or state.has_outdated_plans:  # The next reading of the queue decides.
        state.outbox.add(TickAfter(BUSY_SECONDS))
        return
    for child in list(state.pool.children.values()):
        stalls.measure_silence(state.now, child, tick.children.get(child.id, events.ChildStatus()))
        if stalls.is_hanging(state, child):
            child_events.apply_loss(state, state.pool.kill_hanging(state.now, child))
    stalls.measure_guest_starts(state, tick.starting_guests)
    for gpu in stalls.list_late_guests(state):
        child_events.apply_loss(state, state.pool.kill_starting_guest(state.now, state.pool.find_worker(gpu)))
    stalls.leave_stalled_agent(state)
    idle_jobs.cancel_unwanted(state)
    lifetimes.forget_agents_models(state)
    route_events.prepare(state)
    inputs.give_up_impossible(state)
    _report_obstacle(state)
    choices.yield_to_running(state)
    ownership.update(state)
    _resize_pool(state, tick)
    binding.update(state)
    early_copies = choices.list_early_copies(state)
    preloads.start_due(state)
    choices.start_jobs(state)
    version_jobs.start_due(state)
    idle_jobs.start_due(state, tick.checks)
    _run_loaders(state)
    _free_unused_gpus(state)
    _tidy_after_queue(state)
    loading = [job.gpu for job in state.list_active_jobs() if job.is_loading or job.purpose.is_awaited]
    state.outbox.add(FollowCopies(early_copies, loading))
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
    if state.pool.is_busy or awaits_edit or state.window and state.candidates.spare_count:
        return BUSY_SECONDS
    has_pending_proof = idle_jobs.list_unproven(state) and not state.backoffs.is_suspended(backoffs.CHILD)
    if state.window or state.list_open_guess() or state.running or has_pending_proof:
        return QUEUED_SECONDS
    return IDLE_SECONDS if state.pool or state.follows_gpus else None


def _report_obstacle(state: State) -> None:
    has_spare = state.candidates.spare_count > 0
    gpu = next(iter(state.household.others), "")
    plans = (state.find_output_plan(item.plan, gpu) or item.plan for item in state.list_waiting())
    obstructed = [plan for plan in plans if plan.obstacle]
    skipped = [item.plan for item in state.items if item.plan.is_empty and item.plan.obstacle]
    untaken = next(filter(None, (state.explain_no_taker(item.plan) for item in state.list_waiting())), "")
    if untaken and has_spare:
        state.notes.report(Reason.NO_EARLY_INPUT(cause=untaken))
    elif obstructed and has_spare and obstructed[0].targets:
        state.notes.report(Reason.QUEUE_STAYS_IN_PART(cause=obstructed[0].obstacle))
    elif obstructed and has_spare:
        state.notes.report(Reason.QUEUE_STAYS(cause=obstructed[0].obstacle))
    elif skipped and state.queue_length and (has_spare or state.settings.uses_other_gpus):
        state.notes.report(Reason.NO_EARLY_INPUT(cause=skipped[0].obstacle))


def _count_children(state: State, tick: events.Tick) -> tuple[int, int]:
    """Returns how many children are wanted now, and how many may stay.

    A child needs seconds of CPU time to start, so a single prompt starts one only for a faster GPU. With the
    switch, the first one starts with ComfyUI, so that the first queue need not wait for it. A child does not wait for a
    replica. The child of a lost GPU stays until its idle timeout, because that GPU may return.
    """
    is_before_first = state.latest is None and state.settings.uses_other_gpus
    due_proofs = idle_jobs.list_due_proofs(state)
    has_proof = tick.has_cache and not all(idle_jobs.is_too_full(state, gpu) for gpu in due_proofs)
    candidates = state.household.candidates if is_before_first or has_proof else state.candidates
    has_work = (
        has_proof
        or any(map(state.is_eligible, [*state.list_waiting(), *state.list_open_guess()]))
        or any(map(state.needs_idle_warm_up, state.household.others))
        or idle_jobs.find_due_check(state, tick.checks) is not None
        or bool(version_jobs.list_due(state))
    )
    is_early = is_before_first and state.running is None and tick.has_cache and not state.pool.has_started
    wanted = max(1, candidates.replica_count) if has_work else int(is_early)
    allowed = max(candidates.spare_count, len(state.pool)) if state.settings.samples_ahead else 0
    return min(wanted, candidates.spare_count, allowed), allowed


def _resize_pool(state: State, tick: events.Tick) -> None:
    """Starts at most one child, so that the next tick sees the memory that remains."""
    pool = state.pool
    wanted, allowed = _count_children(state, tick)
    if not wanted or state.is_user_away and not pool.may_start():
        lifetimes.stop_idle(state, tick)
    for loss in pool.shrink(state.now, allowed):
        child_events.apply_loss(state, loss)
    lifetimes.yield_ram(state, tick)
    direct_gpus = _list_wanted_direct(state, wanted)
    ownership.hand_over(state, direct_gpus)
    with_child = {child.gpu for child in pool.list_direct()}
    without_child = [gpu for gpu in direct_gpus if gpu.name not in with_child and not state.has_yielded_ram]
    wanted_relaying = max(int(_awaits_relaying_child(state)), wanted - len(direct_gpus))
    _add_guests_children(state, wanted_relaying)
    lacks_relaying = wanted_relaying > len(pool.list_relaying())
    if without_child and lacks_relaying and _is_relaying_first(state, tick):
        without_child = []
    if waiting := _find_child_due_for_process(state, tick):
        _start_late_process(state, tick, waiting)
    else:
        _grow(state, tick, without_child, lacks_relaying)
    cannot_grow = bool(state.shortage and tick.ram_shortage) or state.backoffs.is_suspended(backoffs.CHILD)
    missing = 0 if cannot_grow else max(0, wanted_relaying - len(pool.list_relaying()))
    _reserve_memory(state, pool.count_relaying_processes() + missing)
    if state.shortage != FULL_GPU:
        state.has_asked_for_space = False
    elif state.is_comfyui_idle and not state.has_asked_for_space:  # Asking again cannot help against another program.
        state.has_asked_for_space = True
        state.outbox.add(EvictWeights())


def _grow(state: State, tick: events.Tick, without_child: list[GPU], lacks_relaying: bool) -> None:
    """without_child has the GPUs that need a direct child, the most urgent one first."""
    if without_child:
        state.shortage = tick.ram_shortage
    else:
        state.shortage = _find_relaying_shortage(tick) if lacks_relaying else ""
    if state.shortage and lifetimes.yield_standby(state, tick):
        state.shortage = ""
    elif state.shortage:
        lifetimes.yield_to_faster_gpu(state, tick)
    elif state.pool.may_start():
        if without_child:
            _start_direct_child(state, without_child[0])
        elif lacks_relaying:
            state.pool.start(state.now, "a GPU can take a job")
        else:
            _start_standby(state, tick)


def _find_relaying_shortage(tick: events.Tick) -> str:
    return tick.ram_shortage or (FULL_GPU if tick.is_gpu_full else "")


def _add_guests_children(state: State, wanted_relaying: int) -> None:
    """Such children need no memory. The running prompt's GPU comes first."""
    pool = state.pool
    chosen = state.running.chosen_gpu if state.running else ""
    guests = (gpu for gpu in state.household.others if gpu in pool.guest_gpus)
    for gpu in sorted(guests, key=lambda name: name != chosen):
        if wanted_relaying > len(pool.list_relaying()) and pool.find_own(gpu) is None:
            pool.add_for_guest(state.now, gpu)


def _find_child_due_for_process(state: State, tick: events.Tick) -> Child | None:
    """Returns a guest's child whose job needs a process. So does the open workflow, if that one has the memory."""
    children = [child for child in state.pool.list_relaying() if not child.has_process]
    if waiting := next((child for child in children if child.lacks_process), None):
        return waiting
    preview = state.preview
    if preview is None or not preview.plan.guest_inputs or not state.is_comfyui_idle or state.is_user_away:
        return None
    if _find_relaying_shortage(tick) or not state.pool.may_start():
        return None
    return next((child for child in children if child.is_idle and state.may_serve(preview, child.gpu)), None)


def _start_late_process(state: State, tick: events.Tick, child: Child) -> None:
    """Refuses the child's job if no process can start."""
    state.shortage = _find_relaying_shortage(tick)
    if state.shortage and lifetimes.yield_standby(state, tick):
        state.shortage = ""
    elif not state.shortage and state.pool.may_start():
        state.pool.start_process(state.now, child, f"a job for {child.gpu} has nodes that run on this PC")
    elif child.job is not None:
        child_events.refuse_job(state, events.JobNotPrepared(child.job.id, state.shortage or Reason.CHILD_FAILS()))


def _is_relaying_first(state: State, tick: events.Tick) -> bool:
    """Returns whether the most urgent GPU without a child needs a relaying one. The RAM may hold only one child."""
    chosen = state.running.chosen_gpu if state.running else ""
    first = chosen or next(iter(lifetimes.list_without_child(state)), "")
    return bool(first) and first not in state.pool.local_direct_gpus and not tick.is_gpu_full


def _awaits_relaying_child(state: State) -> bool:
    running = state.running
    if running is None or not running.chosen_gpu:
        return False
    is_for_agent = running.chosen_gpu == running.route.gpu and running.route.engine is Engine.AGENT
    return is_for_agent or running.chosen_gpu in state.pool.guest_gpus


def _list_wanted_direct(state: State, max_count: int) -> list[GPU]:
    """Returns the GPUs that need a direct child now. One that the running prompt waits for always does."""
    chosen = state.running.chosen_gpu if state.running else ""
    listed = [gpu for gpu in state.household.usable if gpu.name in state.pool.local_direct_gpus]
    slowdowns = lifetimes.list_fastest_first(state) if len(listed) > 1 else {}
    listed.sort(key=lambda gpu: (gpu.name != chosen, slowdowns.get(gpu.name, math.inf)))
    return listed[: max(max_count, int(chosen in state.pool.local_direct_gpus))]


def _start_direct_child(state: State, gpu: GPU) -> None:
    if gpu.holds_agents_model:  # The child needs free memory to open the GPU.
        state.outbox.add(FreeGPU(gpu.name, ownership.TAKEN))
    state.pool.start(state.now, f"{gpu.name} can run ComfyUI's own models", gpu)


def _start_standby(state: State, tick: events.Tick) -> None:
    """Starts at most one child beside the agent's models. A single prompt must have ended."""
    pool = state.pool
    is_running_single = state.running is not None and state.running.is_single
    if is_running_single or state.is_user_away or tick.ram_shortage or state.has_yielded_ram or not tick.has_cache:
        return
    due = (gpu for gpu in state.household.usable if pool.find_worker(gpu.name).stage is Stage.DUE and not gpu.is_full)
    if (gpu := next(due, None)) is None:
        return
    if gpu.accepts_guests:
        pool.start_standby_guest(state.now, gpu)
    else:
        pool.start(state.now, f"a queue could use {gpu.name} next", gpu)
    state.outbox.tick_soon()


def _reserve_memory(state: State, children: int) -> None:
    """children is the number of relaying ones that have a process, or will get one."""
    items = [*state.list_waiting(), *state.list_open_guess(), *(job.item for job in state.list_active_jobs())]
    needed = (state.caps.find(item.plan.kind, item.plan.own_model_bytes) for item in items)
    starting = children - sum(child.is_ready and child.has_process for child in state.pool.list_relaying())
    job_bytes = max(needed, default=caps.WORKING_BYTES)
    reserve = ReserveMemory(starting, children, job_bytes, state.pool.count_loaded_direct())
    if reserve != state.reserve:
        state.reserve = reserve
        state.outbox.add(reserve)


def _run_loaders(state: State) -> None:
    """Has each new, idle child run a workflow's distorch loaders, so that its first job need not."""
    latest = state.latest
    if latest is None or not latest.plan.targets or latest.plan.mode is not Mode.EXPLICIT:
        return
    for child in state.pool.list_relaying():
        is_new = child.has_process and child.is_idle and not child.has_had_job
        if is_new and not state.backoffs.is_suspended(backoffs.LOADERS):
            loaders = plans.find_plain_cluster_loaders(latest.plan.child_prompt)
            cut = Cut(loaders, list(loaders), [], [])
            job = jobs.create(state, latest, cut, "", Purpose.LOADERS, "its child is new")
            jobs.prepare(state, job, child, {})

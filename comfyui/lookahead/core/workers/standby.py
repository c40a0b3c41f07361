# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Keeps a direct child without models on standby while all GPUs share single images.

A queue is faster with one prompt on each GPU, but a new child needs as long to start as ComfyUI. A child on standby
has only a CUDA context on its GPU, which counts against the agent's reserve. It gets no job until the agent's models
have left. For a guest, the driver unloads those models, and that PC's agent holds the job back until then.
"""

from __future__ import annotations

from ....prompts.plan import Mode, find_cluster_node
from .. import events
from ..actions import CloseGuest, FreeGPU, StartStandbyGuest
from ..gpus import GPU
from ..placement import situations
from ..placement.routes import Cause
from ..queued import Running
from ..state import State
from ..timing import route_times

HANDOVER_SECONDS = 10.0  # The limit of a child's wait for its GPU, because an operator's model is never unloaded.
TAKEN = "a direct child takes it"


def begin_prompt(state: State, running: Running) -> None:
    """Chooses the GPUs that keep a child until the next prompt. A queue of this prompt would use them."""
    item = running.item
    if item.plan.is_empty and not find_cluster_node(item.prompt):  # It leaves the GPUs as they are.
        return
    is_shared = item.plan.mode is Mode.SHARED and situations.is_automatic(state, item)
    gpus = state.household.usable if is_shared and running.route.cause not in (Cause.NEED, Cause.CHOICE) else ()
    plan = route_times.unshare(item.plan)
    state.standby_gpus = {gpu.name for gpu in gpus if state.is_direct(plan, gpu.name)}
    state.due_standby_gpus = set(state.standby_gpus)
    for child in state.pool.list_standby():
        state.pool.put_on_standby(state.now, child)


def is_allowed(state: State, gpu: str) -> bool:
    return gpu in state.standby_gpus and gpu in state.household.others and state.is_direct(None, gpu)


def stop_unwanted(state: State) -> None:
    """Ends the children whose GPUs have left the cluster, or whose memory a prompt needs."""
    for child in state.pool.list_standby():
        if not is_allowed(state, child.gpu) and child.gpu not in state.pool.local_direct_gpus:
            state.pool.stop(child, "its GPU is needed for other work")
    for gpu in sorted(state.pool.standby_guests - state.pool.guest_gpus):
        if not is_allowed(state, gpu):
            state.pool.standby_guests.remove(gpu)
            state.outbox.add(CloseGuest(gpu))


def start_due(state: State, tick: events.Tick) -> None:
    """Starts at most one child, and tries each GPU once for each shared prompt. A single prompt must have ended."""
    pool = state.pool
    state.due_standby_gpus -= {child.gpu for child in pool.list_direct()} | pool.standby_guests | pool.open_guests
    is_running_single = state.running is not None and state.running.is_single
    if is_running_single or tick.ram_shortage or state.has_yielded_ram or not tick.has_cache:
        return
    for gpu in state.household.usable:
        if gpu.name in state.due_standby_gpus and is_allowed(state, gpu.name) and not gpu.is_full:
            state.due_standby_gpus.remove(gpu.name)
            _start(state, gpu, tick)
            state.outbox.tick_soon()
            return


def _start(state: State, gpu: GPU, tick: events.Tick) -> None:
    pool = state.pool
    reason = f"a queue could use {gpu.name} next"
    if not gpu.accepts_guests:
        pool.put_on_standby(state.now, pool.start(state.now, reason, gpu))
        return
    pool.standby_guests.add(gpu.name)
    state.outbox.add(StartStandbyGuest(gpu.name, gpu.device))
    if len(pool.list_relaying()) < len(pool.standby_guests) and not tick.is_gpu_full:
        pool.start(state.now, reason)


def hand_over(state: State, wanted: list[GPU]) -> None:
    """Gives GPUs to their children on standby. A job that began beside the agent's models would lack memory."""
    for child in state.pool.list_standby():
        gpu = state.household.find(child.gpu)
        if gpu is None:
            continue
        if not child.awaits_gpu:
            if gpu in wanted:  # The list of GPUs may be outdated, so the child waits until it is read again.
                child.handover_end = state.now + HANDOVER_SECONDS
                state.outbox.add(FreeGPU(gpu.name, TAKEN))
        elif gpu.holds_agents_model and state.now < child.handover_end:
            state.outbox.add(FreeGPU(gpu.name, TAKEN))  # The coordinator skips a model until its run has ended.
        else:
            state.pool.end_standby(child)

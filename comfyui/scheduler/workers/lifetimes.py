# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Decides when an idle child ends, and has it return with the user."""

from __future__ import annotations

from .. import events, options
from ..placement import schedule
from ..retries import failures
from ..state import State
from . import checks, jobs

MIN_IDLE_SECONDS = 600.0  # A child stays this long after its last job, even if no further one is expected.
AGENT_IDLE_SECONDS = 600.0  # This is the default of coordinator.idle_model_timeout.
AWAY = "ComfyUI has not been used for an hour"


def note_presence(state: State, event: events.UserPresent) -> None:
    if state.is_user_away:
        state.pool.has_started = False
        state.outbox.tick_soon()
    state.last_use = state.now


def stop_idle(state: State, tick: events.Tick) -> None:
    """Ends the unused children. A GPU that loses its models in the user's absence loads them again afterwards."""
    awaited = state.running.list_awaited_gpus() if state.running else set()
    for child in state.pool.list_idle():
        if state.now - child.idle_since <= MIN_IDLE_SECONDS or child.gpu in awaited:
            continue
        if not child.is_for_guest and tick.is_ram_low:
            state.pool.stop(state.now, child, "it is idle, and this PC is short of RAM")
        elif state.is_user_away:
            if child.loaded.files and state.latest is not None:
                state.switch.request_warm_up(state.latest.plan, child.gpu)
            state.pool.stop(state.now, child, AWAY)
        elif not _could_serve(state, child.gpu):
            state.pool.stop(state.now, child, "it is idle, and its GPU is not in use")


def retest_returned(state: State) -> None:
    """Repeats the short test of a GPU that is in use again and has lost its child. That starts a new one."""
    for gpu, identity in state.identities.items():
        if not _could_serve(state, gpu):
            state.unused_gpus.add(gpu)
        elif gpu in state.unused_gpus:
            state.unused_gpus.remove(gpu)
            if state.pool.find_own(gpu) is None:
                state.proofs.revoke(identity)


def forget_agents_models(state: State) -> None:
    """Counts an agent as cold once the coordinator has probably unloaded its idle models."""
    if state.is_comfyui_idle and state.now - state.last_prompt_end > AGENT_IDLE_SECONDS:
        state.routing.loaded = {}


def _could_serve(state: State, gpu: str) -> bool:
    is_listed = gpu in state.household.others
    return is_listed and state.settings.uses_other_gpus and state.settings.route != options.THIS_GPU


def yield_ram(state: State, tick: events.Tick) -> None:
    """Ends the idle children if a single prompt or another program lacks RAM.

    No warm-up or check starts them again. It waits for a prompt's first step, because the first prompt of a queue also
    begins with none behind it.
    """
    running = state.running
    is_queued = any(map(state.is_eligible, [*state.list_waiting(), *state.list_open_guess()]))
    if is_queued or running and running.list_awaited_gpus() or checks.list_due_built_in(state):
        state.has_yielded_ram = False
    elif tick.is_ram_low and running and running.is_single and running.pace.done and not running.is_delegated:
        _stop_idle_direct(state, "ComfyUI needs its RAM")
    elif tick.is_ram_exhausted and state.is_comfyui_idle:
        _stop_idle_direct(state, "other programs need its RAM")


def yield_sole_copy(state: State, event: events.RAMNeeded) -> None:
    reason = "ComfyUI loads a model that the RAM cannot hold twice"
    if (child := state.pool.find_direct(event.gpu)) is None:
        return
    if child.job is not None and not child.job.is_done:
        jobs.fail_direct(state, child.job, reason, failures.CHILD_MEMORY)
    state.pool.stop(state.now, child, reason)
    state.has_yielded_ram = True


def _stop_idle_direct(state: State, reason: str) -> None:
    for child in state.pool.list_direct():
        if child.job is None:
            state.pool.stop(state.now, child, reason)
            state.has_yielded_ram = True


def list_fastest_first(state: State) -> dict[str, float]:
    """Returns the GPUs that may take the latest workflow, each with its time relative to ComfyUI's."""
    if state.latest is None:
        return {}
    plan = state.latest.plan
    gpus = (gpu for gpu in state.household.others if state.may_serve(state.latest, gpu))
    return dict(sorted(((gpu, state.forecast.slowdown(plan, gpu)) for gpu in gpus), key=lambda pair: pair[1]))


def yield_to_faster_gpu(state: State, tick: events.Tick) -> None:
    """Ends an idle child if a clearly faster GPU lacks the RAM for one. A child cannot change its GPU."""
    if not tick.ram_shortage or tick.is_ram_exhausted or not state.pool.may_start():
        return
    slowdowns = list_fastest_first(state)
    lacking = [gpu for gpu in slowdowns if gpu in state.pool.local_direct_gpus and not state.pool.find_direct(gpu)]
    if not lacking or state.running is not None and state.running.list_awaited_gpus() - {lacking[0]}:
        return
    without_process = {child.gpu for child in state.pool.list_for_guests() if not child.has_process}
    slowest = next((gpu for gpu in reversed(slowdowns) if gpu not in {*lacking, *without_process}), lacking[0])
    child = state.pool.choose_child(slowest)
    if child is not None and child.has_process and slowdowns[slowest] > schedule.SLOW * slowdowns[lacking[0]]:
        state.pool.stop(state.now, child, f"{lacking[0]} is faster, and the RAM holds no further child")
        state.outbox.tick_soon()

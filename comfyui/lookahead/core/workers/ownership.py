# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Gives each other GPU to one owner at a time: a direct child, which is a guest on another PC, or the agent.

State.explain_agent decides which of the two computes a workflow there, so that its images can be repeated. A GPU takes
only the prompts of its present owner. It changes hands when none of those is waiting, because that restarts its child.
"""

from __future__ import annotations

from ....prompts.plan import Mode, Plan, find_cluster_node
from ..gpus import GPU
from ..queued import EVERY_GPU
from ..state import State
from ..timing.pace import Loaded
from . import jobs, standby
from .pool import Child

SETTLE_SECONDS = 120.0


def update(state: State) -> None:
    selectable = [gpu for gpu in state.household.usable if gpu.takes_direct_jobs]
    direct = {gpu.name for gpu in selectable if _belongs_to_child(state, gpu)}
    guests = {gpu.name for gpu in selectable if gpu.accepts_guests} & direct
    for name in sorted(direct ^ state.pool.direct_gpus):
        reason = "a direct child takes its GPU" if name in direct else "its GPU is needed for other work"
        for job in [job for job in (*state.list_active_jobs(), *state.tests) if job.gpu == name]:
            jobs.drop(state, job, reason)
        state.pool.close_guest(name)
        child = state.pool.find_own(name)
        if child is not None and name in guests | state.pool.guest_gpus:  # It serves both owners.
            child.loaded = Loaded()
        elif child is not None and child.is_direct and not child.has_seen_prompt and standby.is_allowed(state, name):
            state.pool.put_on_standby(state.now, child)
        elif child is not None:  # A child that has had models must end, to free all of its memory.
            state.pool.stop(child, reason)
        state.outbox.tick_soon()
    state.pool.direct_gpus = direct
    state.pool.guest_gpus = guests
    standby.stop_unwanted(state)
    for gpu in selectable:
        if state.latest is not None and state.may_take(state.latest.plan, gpu.name):
            state.switch.follow_owner(state.latest.plan, gpu.name, gpu.name in direct)


def _belongs_to_child(state: State, gpu: GPU) -> bool:
    name = gpu.name
    is_direct = name in state.pool.direct_gpus
    if (running := state.running) is not None:
        plan = running.item.plan
        if running.chosen_gpu == name:
            return state.is_direct(plan, name) and not running.chosen_obstacle
        if running.gpu == name:  # Its replay sends the missing forwards to the agent.
            return False
        if running.chosen_gpu == EVERY_GPU or plan.mode is Mode.SHARED or find_cluster_node(running.item.prompt):
            return False  # The coordinator may place a model on any GPU.
    if not state.settings.uses_other_gpus and not (state.latest and state.latest.run_on):
        return False
    child = state.pool.find_own(name)
    if child is not None and child.job is not None and not child.job.is_done:
        return is_direct
    if any(job.gpu == name and job.is_delivering for job in state.list_active_jobs()):
        return is_direct
    if not state.is_direct(None, name):
        return False
    owners = {state.is_direct(plan, name) for plan in _list_next_plans(state, name, child)}
    if owners:
        return is_direct if is_direct in owners else not is_direct
    if state.latest is not None:
        return is_direct
    # Before the first prompt, only a readiness job would run, which must not evict a model.
    return is_direct or not gpu.holds_agents_model


def _list_next_plans(state: State, gpu: str, child: Child | None) -> list[Plan]:
    """Returns the plans of the prompts that have no job yet, and otherwise that of the latest prompt.

    A user may alternate between two workflows, so a single prompt takes no loaded GPU from its owner at once.
    """

    def is_candidate(plan: Plan) -> bool:
        return bool(plan.targets) and state.may_try(plan, gpu)

    items = [*state.list_waiting(), *state.list_open_guess()]
    waiting = [item.plan for item in items if state.is_eligible(item) and not state.has_job(item)]
    has_settled = state.is_comfyui_idle and state.now - state.last_prompt_end >= SETTLE_SECONDS
    is_loaded = child is not None and bool(child.loaded.files)
    latest = [state.latest.plan] if state.latest and (has_settled or not is_loaded) else []
    return list(filter(is_candidate, waiting)) or list(filter(is_candidate, latest))

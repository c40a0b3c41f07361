# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Decides why a GPU is refused a prompt. Each filter returns a typed reason, or None if it has no objection.

A *backend* is the code that computes on another GPU: a direct child in ComfyUI's PC, a guest child in another PC, or
the agent. A child computes if it accepts the workflow, because it gives ComfyUI's own pixels. Household.usable has left
out the absent and the excluded GPUs before.
"""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING

from ....prompts.plan import Mode, Plan
from ...reasons import Clause, Reason
from ..queued import Queued
from ..retries import backoffs
from ..timing.estimates import TOGETHER, Estimates
from ..timing.forecast import HERE
from .routes import Engine, name_place

if TYPE_CHECKING:
    from ..gpus import GPU
    from ..state import State


# The following functions state which workflows each backend accepts.


def _check_whole_calls(state: State, plan: Plan) -> Clause | None:
    if cause := state.replays.find_reason(plan):
        return Reason.NEEDS_REPLAY(cause=cause)
    return Reason.REFUSED_BY_CHILD(obstacle_for_child=plan.direct_obstacle) if plan.direct_obstacle else None


def _check_local_child(state: State, plan: Plan) -> Clause | None:
    return None if plan.output_plan is not None else _check_whole_calls(state, plan)


def _check_guest(state: State, plan: Plan, gpu: GPU) -> Clause | None:
    has_outputs = plan.output_plan is not None and not check_guests_nodes(plan.output_plan, gpu)
    return None if has_outputs else check_guests_calls(state, plan, gpu)


def check_guests_calls(state: State, plan: Plan, gpu: GPU) -> Clause | None:
    return _check_whole_calls(state, plan) or check_guests_nodes(plan, gpu)


def check_guests_nodes(plan: Plan, gpu: GPU) -> Clause | None:
    if plan.guest_obstacle:
        return Reason.REFUSED_BY_GUEST(obstacle_for_guest=plan.guest_obstacle)
    if gpu.allows_all_nodes:
        return None
    if plan.consent_node:
        return Reason.NO_CONSENT(node=plan.consent_node)
    return Reason.UNCONFINED_GUEST(node=plan.unlisted_node) if plan.unlisted_node and not gpu.confines_guests else None


def _check_agent(plan: Plan) -> Clause | None:
    return Reason.REFUSED_BY_AGENT(obstacle_for_agent=plan.agent_obstacle) if plan.agent_obstacle else None


# The following functions filter the GPUs.


def check_child(state: State, plan: Plan | None, gpu: str) -> Clause | None:
    """Filters the child that a GPU can have. A plan of None stands for any workflow."""
    listed = state.household.find(gpu)
    if listed is None:
        return Reason.NOT_LISTED()
    if not listed.takes_direct_jobs:
        return Reason.NO_CHILD(inventory=listed.direct_obstacle)
    if not state.settings.samples_ahead:
        return Reason.SAMPLING_AHEAD_OFF()
    if not state.settings.allows_direct_jobs:
        return Reason.DIRECT_JOBS_OFF()
    if plan is not None:
        rejection = _check_guest(state, plan, listed) if listed.accepts_guests else _check_local_child(state, plan)
        if rejection:
            return rejection
    failure = state.explain_direct_backoff(plan, gpu)
    return Reason.FAILED_DIRECT_JOBS(failure=failure) if failure else None


def check_backends(state: State, plan: Plan, place: str) -> Clause | None:
    """Filters a place where neither the agent nor a child accepts a workflow."""
    is_claimed = (listed := state.household.find(place)) is not None and listed.is_claimed
    rejection = _check_agent(plan) or (Reason.SHARED_WITH_COMFYUI(place=place) if is_claimed else None)
    return rejection if rejection and check_child(state, plan, place) else None


def check_gpu(state: State, plan: Plan, gpu: str) -> Clause | None:
    """Filters the jobs of a workflow, whichever owner the GPU has now."""
    if rejection := check_backends(state, plan, gpu):
        return rejection
    has_failed = state.backoffs.is_suspended(backoffs.identify_work(plan, gpu))
    return Reason.FAILED_JOBS(place=name_place(gpu)) if has_failed else None


def check_owner(state: State, plan: Plan, gpu: str) -> Clause | None:
    """Filters a job that would start now."""
    if state.is_direct(plan, gpu) != (gpu in state.pool.direct_gpus):
        return Reason.OTHER_OWNER(place=gpu)
    return check_gpu(state, plan, gpu)


def check_prompt(state: State, item: Queued, gpu: str) -> Clause | None:
    """Also follows the menu and the origin of a picked image."""
    pin = state.find_pin(item).pin
    if pin is not None and pin.place != gpu:
        return Reason.PINNED_ELSEWHERE(place=gpu)
    return check_owner(state, item.plan, gpu)


def check_fit(state: State, plan: Plan, place: str, estimates: Estimates) -> Clause | None:
    """Filters the routes that cannot work. A measurement proves that a prompt fits."""
    if place != HERE and (rejection := check_backends(state, plan, place)):
        return rejection
    estimate = estimates.by_place.get(place)
    if estimate is None or not estimate.obstacle or state.forecast.has_run_at(plan, place):
        return None
    return Reason.TOO_LARGE(place=name_place(place), cause=estimate.obstacle)


def check_move(state: State, plan: Plan, place: str, engine: Engine) -> Clause | None:
    """Filters the routes that are not worth a try if ComfyUI can compute the prompt."""
    shared = dataclasses.replace(plan, mode=Mode.SHARED)
    if state.switch.has_returned(plan) or place == TOGETHER and state.switch.has_returned(shared):
        return Reason.WAS_SLOWER()
    if plan.obstacle:
        return Reason.PARTIAL(obstacle=plan.obstacle)
    if failure := state.backoffs.explain(backoffs.identify_route(plan, place)):
        return Reason.FAILED_ROUTE(place=name_place(place), failure=failure)
    if state.is_paused(plan):
        return Reason.MISPREDICTED()
    if rejection := check_gpu(state, plan, place):
        return rejection
    if place == TOGETHER and state.settings.prepares_next and state.preview is not None:
        return Reason.PREPARES_NEXT()
    can_have_job = place != TOGETHER and state.settings.samples_ahead
    if engine is not Engine.COMFYUI and not can_have_job and (node := state.switch.find_untried_node(plan)):
        return Reason.UNTRIED_NODE(node=node)
    if place == TOGETHER and not state.forecast.has_timed_comfyui(plan):
        return Reason.COMFYUI_UNTIMED()
    return None

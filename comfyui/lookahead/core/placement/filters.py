# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Decides why a usable GPU is refused a prompt. Each filter returns a typed reason, which reasons.py puts into words.

A filter returns None if it has no objection. Household.usable has left out the absent and the excluded GPUs before.
"""

from __future__ import annotations

import dataclasses
import enum
from typing import TYPE_CHECKING, NamedTuple

from ....prompts.plan import Mode, Plan
from ..queued import Queued
from ..retries import backoffs
from ..timing.estimates import TOGETHER, Estimates
from ..timing.forecast import HERE
from .routes import Engine

if TYPE_CHECKING:
    from ..state import State


class Reason(enum.Enum):
    NO_ENGINE = enum.auto()  # Only a direct child could compute the workflow, and this place has none.
    TOO_LARGE = enum.auto()
    FAILED_JOBS = enum.auto()
    FAILED_ROUTE = enum.auto()
    OTHER_OWNER = enum.auto()  # See ownership.py.
    PINNED_ELSEWHERE = enum.auto()
    WAS_SLOWER = enum.auto()
    PARTIAL = enum.auto()  # Some nodes of the workflow cannot move.
    MISPREDICTED = enum.auto()
    PREPARES_NEXT = enum.auto()
    UNTRIED_NODE = enum.auto()
    COMFYUI_UNTIMED = enum.auto()


class Rejection(NamedTuple):
    reason: Reason
    detail: str = ""  # It is the name of a node, or a clause from the planner, the coordinator or a failure.


def check_gpu(state: State, plan: Plan, gpu: str) -> Rejection | None:
    """Filters the jobs of a workflow, whichever owner the GPU has now."""
    if not state.has_engine(plan, gpu):
        return Rejection(Reason.NO_ENGINE, plan.agent_obstacle)
    return Rejection(Reason.FAILED_JOBS) if state.backoffs.is_suspended(backoffs.identify_work(plan, gpu)) else None


def check_owner(state: State, plan: Plan, gpu: str) -> Rejection | None:
    """Filters a job that would start now."""
    if state.is_direct(plan, gpu) != (gpu in state.pool.direct_gpus):
        return Rejection(Reason.OTHER_OWNER)
    return check_gpu(state, plan, gpu)


def check_prompt(state: State, item: Queued, gpu: str) -> Rejection | None:
    """Also follows the menu and the origin of a picked image."""
    pin = state.find_pin(item).pin
    if pin is not None and pin.place != gpu:
        return Rejection(Reason.PINNED_ELSEWHERE)
    return check_owner(state, item.plan, gpu)


def check_fit(state: State, plan: Plan, place: str, estimates: Estimates) -> Rejection | None:
    """Filters the routes that cannot work. A measurement proves that a prompt fits."""
    if place != HERE and not state.has_engine(plan, place):
        return Rejection(Reason.NO_ENGINE, plan.agent_obstacle)
    estimate = estimates.by_place.get(place)
    if estimate is None or not estimate.obstacle or state.forecast.has_run_at(plan, place):
        return None
    return Rejection(Reason.TOO_LARGE, estimate.obstacle)


def check_move(state: State, plan: Plan, place: str, engine: Engine) -> Rejection | None:
    """Filters the routes that are not worth a try if ComfyUI can compute the prompt."""
    shared = dataclasses.replace(plan, mode=Mode.SHARED)
    if state.switch.has_returned(plan) or place == TOGETHER and state.switch.has_returned(shared):
        return Rejection(Reason.WAS_SLOWER)
    if plan.obstacle:
        return Rejection(Reason.PARTIAL, plan.obstacle)
    if cause := state.backoffs.explain(backoffs.identify_route(plan, place)):
        return Rejection(Reason.FAILED_ROUTE, cause)
    if state.is_paused(plan):
        return Rejection(Reason.MISPREDICTED)
    if rejection := check_gpu(state, plan, place):
        return rejection
    if place == TOGETHER and state.settings.prepares_next and state.preview is not None:
        return Rejection(Reason.PREPARES_NEXT)
    can_have_job = place != TOGETHER and state.settings.samples_ahead
    if engine is not Engine.COMFYUI and not can_have_job and (node := state.switch.find_untried_node(plan)):
        return Rejection(Reason.UNTRIED_NODE, node)
    if place == TOGETHER and not state.forecast.has_timed_comfyui(plan):
        return Rejection(Reason.COMFYUI_UNTIMED)
    return None

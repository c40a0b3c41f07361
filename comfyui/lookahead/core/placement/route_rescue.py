# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Moves the running prompt to another route after ComfyUI's GPU has run out of memory."""

from __future__ import annotations

import dataclasses

from ...reasons import Reason
from .. import events, options
from ..actions import Refusal, RouteChosen
from ..queued import Running
from ..state import State
from ..timing import route_times
from ..timing.estimates import TOGETHER
from ..timing.forecast import HERE
from ..timing.pace import Loaded
from ..workers import jobs, ownership
from . import choices, pins, placements, route_events, routes, situations
from .routes import Engine, Route


def rescue(state: State, running: Running, event: events.MemoryExhausted) -> None:
    """Chooses where a node continues after ComfyUI's GPU has run out of memory."""
    item = running.item
    plan = route_times.unshare(item.plan)
    subject = situations.find_subject(state, item)
    if subject is None or pins.find_choice(state.settings, plan) == options.THIS_GPU:
        state.outbox.add(Refusal(""))
        return
    if not running.has_exhausted_memory:
        running.has_exhausted_memory = True
        route_times.record_out_of_memory(state, plan)
    request_age = route_times.request_estimates(state, item, subject, is_at_turn=True)
    if max(request_age, event.waited_seconds) < route_events.RESCUE_SECONDS:
        state.outbox.add(RouteChosen(running.route, is_final=False))
        return
    situation = situations.describe(state, item, state.queue_length, is_at_turn=True)
    route = routes.choose_route(dataclasses.replace(situation, pin=None, is_required=bool(situation.awaited)))
    if route.place == HERE:
        advice = route_times.find_estimates(state, subject).advice
        state.outbox.add(Refusal(Reason.NO_RESCUE(advice=advice).strip()))
    elif obstacle := event.obstacle or _explain_untried(state.switch.find_untried_node(plan)):
        name = routes.name_place(route.place)
        state.outbox.add(Refusal(Reason.CANNOT_CONTINUE(cause=obstacle, place=name)))
    else:
        _move(state, running, dataclasses.replace(route, engine=Engine.AGENT, is_required=True))
        excludes = placements.place_on_agent(plan, route.gpu, state.household).excludes
        state.outbox.add(RouteChosen(running.route, excludes=excludes))


def _explain_untried(node: str) -> str:
    return node and Reason.WOULD_RUN_TWICE(node=node)


def _move(state: State, running: Running, route: Route) -> None:
    if running.job is not None:
        jobs.drop(state, running.job, "its prompt has run out of memory")
    running.job = None
    running.route = route
    running.is_rescued = True
    running.is_delegated = True
    running.gpu = route.gpu
    running.chosen_gpu = "" if route.gpu else TOGETHER
    state.own_models = Loaded()
    state.notes.report(Reason.CONTINUES_ELSEWHERE(place=routes.name_place(route.place)))
    route_events.remember(state, running)
    choices.reserve_home(state)
    ownership.update(state)
    state.outbox.tick_soon()

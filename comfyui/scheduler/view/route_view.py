# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Describes routes for the tab, for ComfyUI's history and for saved images."""

from __future__ import annotations

import dataclasses
from typing import Any

from ...prompts.plan import Mode, Plan
from ...sentences import join_gpus
from .. import options, recording
from ..placement import filters, pins, routes, situations
from ..placement.routes import Cause, Engine, Route, Timing
from ..queued import Queued
from ..reasons import Reason
from ..retries import backoffs
from ..state import State
from ..timing import route_times
from ..timing.estimates import TOGETHER
from ..timing.forecast import HERE
from ..workers import patch_trials
from . import health


def describe(state: State) -> dict[str, Any] | None:
    """Returns the menu and the next prompt's route, or None if there is nothing to choose from."""
    settings = state.settings
    item = state.preview or state.latest
    plan = item.plan if item else Plan()
    choice = pins.find_choice(settings, plan)
    has_choice = choice != options.AUTOMATIC
    if not settings.uses_other_gpus or not (state.household.gpus or has_choice or plan.remote_files):
        return None
    model = pins.name_model(plan)
    return {
        "choice": choice,
        "is_for_model": model in dict(settings.model_routes),
        "model": model,
        "asks_about_videos": _asks_about_videos(state, plan, choice),
        "offers_together": item is not None and choice == options.AUTOMATIC and _offers_together(state, item),
        "choices": _list_choices(state, choice),
        "next": _describe_next(state, item) if item else None,
    }


def _asks_about_videos(state: State, plan: Plan, choice: str) -> bool:
    is_unasked = state.settings.divides_videos is None and state.settings.shares_images is not False
    return is_unasked and choice == options.AUTOMATIC and plan.is_video and bool(state.household.others)


def _offers_together(state: State, item: Queued) -> bool:
    """Returns whether the agents of several PCs are forecast to be clearly faster than the route of Automatic."""
    subject = situations.find_subject(state, item)
    if subject is None or all(gpu.is_local for gpu in state.household.usable):
        return False
    plan = route_times.unshare(item.plan)
    estimates = route_times.find_estimates(state, subject)
    route, _ = situations.find_route(state, item)
    current = route.times.get(route.place)
    together = route_times.time_place(state, plan, TOGETHER, Engine.MIXED, estimates)
    if current is None or together is None or route.place == TOGETHER or route.cause is Cause.ORIGIN:
        return False
    members = route_times.expect_members(state, plan, Engine.MIXED, estimates)
    is_across_pcs = len(members) > 1 and any(gpu.name in members and not gpu.is_local for gpu in state.household.usable)
    is_possible = is_across_pcs and not filters.check_split(plan)
    return is_possible and routes.is_worth_sharing(route.shared_seconds or current.seconds, together.seconds)


def _list_choices(state: State, choice: str) -> list[dict[str, str]]:
    gpus = {gpu.key: f"{gpu.name} ({gpu.model})" if gpu.model else gpu.name for gpu in state.household.gpus}
    labels = {options.AUTOMATIC: "Automatic", options.THIS_GPU: "This GPU only", **gpus}
    if choice not in (*labels, options.ALL_TOGETHER):
        name = choice.partition("/")[0][: pins.MAX_NAME_CHARACTERS]
        labels[choice] = name if state.household.look_up(choice) else f"{name} (not connected)"
    labels[options.ALL_TOGETHER] = "All together"
    return [{"value": value, "label": label} for value, label in labels.items()]


def _describe_next(state: State, item: Queued) -> dict[str, Any] | None:
    plan = item.plan
    if item.run_on or plan.mode is Mode.EXPLICIT and plan.loaders:  # Such a prompt says itself where it runs.
        return None
    route, _ = situations.find_route(state, item)
    if route.team and (patch := patch_trials.find_untried_patch(state, plan, dict(route.divisions))):
        route = dataclasses.replace(route, team=None, reason=Reason.PATCH_ON_TRIAL(node=patch))
    places = route.list_places()
    name = join_gpus(list(map(routes.name_place, places)))
    waits = route.is_required and route.gpu and route.gpu not in state.household.others
    is_scheduled = places == (HERE,) and not route.reason and _has_taker(state, item)
    return {
        "is_preview": item is state.preview,
        "route": "elsewhere" if route.prepared_gpu else name_route(route),
        "gpu": route.prepared_gpu or route.gpu,
        "gpus": list(map(routes.name_place, places)),
        "shares_steps": route.team is not None and not route.prepared_gpu,
        "headline": f"{'Waits for' if waits else 'Runs on'} {'the next free GPU' if is_scheduled else name}",
        "reason": health.write_sentence(_explain(state, item, route), state, plan.remote_files),
        "times": [
            {"label": f"On {label}", "seconds": timing.seconds, "is_measured": timing.is_measured}
            for label, timing in _label_times(route, name).items()
        ],
        "files": [{"name": name, "pcs": list(pcs)} for name, pcs in plan.remote_files.items()],
        "warning": health.write_sentence(route.warning, state) if route.warning else "",
    }


def _has_taker(state: State, item: Queued) -> bool:
    """Returns whether another GPU could take a prompt while it waits in the queue."""
    return state.is_eligible(item) and any(state.may_serve(item, gpu) for gpu in state.household.others)


def _explain(state: State, item: Queued, route: Route) -> str:
    """Returns a clause."""
    if route.prepared_gpu:
        return Reason.IS_PREPARED()
    if route.cause is Cause.CHOICE and 0 < len(route.members) <= len(state.household.others):
        return Reason.LEAVES_GPUS_OUT(cause=route.reason)
    return route.reason or (Reason.JOINS_QUEUE() if _has_taker(state, item) else Reason.NO_TAKER())


def _label_times(route: Route, name: str) -> dict[str, Timing]:
    """Returns the time of the route and of its alternative. name stands for the route's GPUs."""
    if route.prepared_gpu:
        return {}
    if route.team is not None:
        shared = {name: Timing(route.shared_seconds)} if route.shared_seconds else {}
        return shared | {routes.name_place(place): timing for place, timing in route.times.items() if place == HERE}
    if route.members == (HERE,):  # The alternative is the same GPU with ComfyUI's own model.
        name = f"{name} as a split model"
    return {name if place == route.place else routes.name_place(place): each for place, each in route.times.items()}


def list_notices(state: State) -> list[str]:
    """Returns the lasting conclusions about the latest workflow, which the user can undo with Try again."""
    if state.latest is None or not situations.is_automatic(state, state.latest):
        return []
    plan = route_times.unshare(state.latest.plan)
    notices = []
    if route_times.has_run_out_of_memory(state, plan):
        notices.append("This GPU has run out of memory with the latest size, so that size starts on another GPU.")
    if state.backoffs.explain(backoffs.identify_tokens(plan)) == Reason.TOKENS_TOO_SLOW():
        notices.append("A division by tokens was not faster with the latest size, so it is suspended for that size.")
    return notices


def name_route(route: Route) -> str:
    return {HERE: "here", TOGETHER: "together"}.get(TOGETHER if route.team else route.place, "elsewhere")


def list_stamps(state: State) -> dict[str, str]:
    """Returns the ids for the running prompt's saved images. With the switch off, they keep ComfyUI's own metadata."""
    running = state.running
    if running is None or not state.settings.uses_other_gpus:
        return {}
    found = recording.list_origins(state, running).items()
    return state.origins.list_stamps((running.item.name_sampling(node), origin) for node, origin in found)


def describe_history(state: State, prompt_id: str) -> dict[str, Any]:
    """Returns the field distorch of an ended prompt's entry in ComfyUI's history. It is empty without a sampling."""
    record = state.records.find(prompt_id)
    if record is None or not record.samplings:
        return {}
    samplers = {}
    for node, sampling in record.samplings.items():
        optional = {"shares": sampling.shares, "comfyui_version": sampling.comfyui_version}
        samplers[node] = {"route": sampling.route, "gpus": list(sampling.gpus), "engine": sampling.engine.value}
        samplers[node] |= {name: value for name, value in optional.items() if value}
    return {"samplers": samplers, "warning": record.warning}

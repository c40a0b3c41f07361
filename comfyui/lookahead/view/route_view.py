# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Describes routes for the tab, for ComfyUI's history and for saved images."""

from __future__ import annotations

from typing import Any

from ...prompts.plan import Mode, Plan
from ..core import options
from ..core.placement import origins, pins, routes, situations
from ..core.placement.origins import Origin
from ..core.placement.routes import Engine, Route
from ..core.queued import Queued, Running
from ..core.state import State
from ..core.timing import route_times
from ..core.timing.estimates import TOGETHER
from ..core.timing.forecast import HERE
from ..reasons import Reason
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
        "choices": _list_choices(state, choice),
        "next": _describe_next(state, item) if item else None,
    }


def _asks_about_videos(state: State, plan: Plan, choice: str) -> bool:
    is_unasked = state.settings.divides_videos is None and state.settings.shares_images is not False
    return is_unasked and choice == options.AUTOMATIC and plan.is_video and bool(state.household.others)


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
    if not plan.movable:
        route = Route(HERE, str(plan.refusal or Reason.NO_LOADER()))
    else:
        route = routes.choose_route(situations.describe(state, item))
    job = state.jobs.get(plan.key)
    if job is not None and state.is_guess(job) and job.has_sampled:
        route = Route(job.gpu, "it has prepared this image already")
    waits = route.is_required and route.gpu and route.gpu not in state.household.others
    place = origins.make_shared_origin(route.partner).name if route.partner else routes.name_place(route.place)
    times = {place: routes.Timing(route.shared_seconds)} if route.partner else {}
    shown = (item for item in route.times.items() if item[0] == HERE or route.partner is None)
    times |= {routes.name_place(each): timing for each, timing in shown}
    return {
        "is_preview": item is state.preview,
        "route": name_route(route),
        "gpu": route.gpu,
        "shares_steps": route.partner is not None,
        "headline": f"{'Waits for' if waits else 'Runs on'} {place}",
        "reason": health.write_sentence(route.reason, state, plan.remote_files),
        "times": [
            {"label": f"On {name}", "seconds": timing.seconds, "is_measured": timing.is_measured}
            for name, timing in times.items()
        ],
        "files": [{"name": name, "pcs": list(pcs)} for name, pcs in plan.remote_files.items()],
        "warning": health.write_sentence(route.warning, state) if route.warning else "",
    }


def list_notices(state: State) -> list[str]:
    """Returns the lasting conclusions about the latest workflow, which the user can undo with Try again."""
    if state.latest is None or not situations.is_automatic(state, state.latest):
        return []
    plan = route_times.unshare(state.latest.plan)
    notices = []
    if route_times.has_run_out_of_memory(state, plan):
        notices.append("This GPU has run out of memory with the latest size, so that size starts on another GPU.")
    if route_times.has_disappointed_together(state, plan):
        notices.append("All GPUs together were slower than expected with the latest workflow.")
    if (doubt := state.routing.group_doubts.get(plan.shape)) is not None and doubt.mismatch:
        notices.append(f"This video stays on one GPU, because {doubt.reason}.")
    return notices


def name_route(route: Route) -> str:
    return {HERE: "here", TOGETHER: "together"}.get(TOGETHER if route.partner else route.place, "elsewhere")


def list_origins(state: State, running: Running) -> dict[str, Origin]:
    """Returns the origin of each sampler of the running prompt that has ended, or whose result was cached."""
    item = running.item
    cached = {} if item.run_on else state.origins.cached
    found = {node: running.origins.get(node) or cached.get(item.name_sampling(node)) for node in item.plan.loaders}
    return {node: origin for node, origin in found.items() if origin is not None}


def list_stamps(state: State) -> dict[str, str]:
    """Returns the ids for the running prompt's saved images. With the switch off, they keep ComfyUI's own metadata."""
    running = state.running
    if running is None or not state.settings.uses_other_gpus:
        return {}
    found = list_origins(state, running).items()
    return state.origins.list_stamps((running.item.name_sampling(node), origin) for node, origin in found)


def describe_history(state: State) -> dict[str, Any]:
    """Returns the field distorch of the running prompt's entry in ComfyUI's history. It is empty without a sampling."""
    running = state.running
    found = list_origins(state, running) if running else {}
    if running is None or not found:
        return {}
    samplers = {}
    for node, made in found.items():
        cached = state.origins.cached_members.get(running.item.name_sampling(node), set())
        members = running.members.get(node, set()) if node in running.origins else cached
        origin = origins.remove_partner(made)
        is_shared = origin.key.startswith(TOGETHER) or origin != made and len(members) > 1
        samplers[node] = {
            "route": "together" if is_shared else "here" if origin.key == HERE else "elsewhere",
            "gpus": list(map(routes.name_place, sorted(members))) if is_shared else [origin.name],
            "engine": Engine.COMFYUI.value if origin.key == HERE else origin.engine.value,
        }
        if made.shares:
            samplers[node]["shares"] = made.shares
        version = state.proofs.versions.get(origin.name)
        if version is not None and origin.engine is Engine.COMFYUI and not is_shared:
            samplers[node]["comfyui_version"] = version.number
    return {"samplers": samplers, "warning": running.route.warning}

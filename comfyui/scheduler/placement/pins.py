# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds the place that is fixed for a prompt, by the user's choice or by the origin of one of its samplings."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from ...prompts import graph
from ...prompts.plan import Plan
from .. import options
from ..gpus import Household
from ..options import Settings
from ..queued import Queued
from ..reasons import Reason
from ..timing.estimates import TOGETHER
from ..timing.forecast import HERE
from . import origins
from .origins import Origin, Origins
from .routes import Cause, Engine, Pin

MAX_NAME_CHARACTERS = 100  # It limits a chosen GPU's name, which comes from the settings.


class Finding(NamedTuple):
    pin: Pin | None = None
    warning: str = ""  # A clause on why a pin cannot be followed exactly.


def name_model(plan: Plan) -> str:
    """Returns the file of a plan's first diffusion model, which names it in Settings.model_routes."""
    loaders = (node for listed in plan.loaders.values() for node in sorted(listed) if node in plan.movable)
    return next((plan.movable[node].name for node in loaders), "")


def find_choice(settings: Settings, plan: Plan) -> str:
    return settings.model_routes and dict(settings.model_routes).get(name_model(plan)) or settings.route


def find_place(household: Household, origin: Origin) -> str | None:
    """Returns the place that an origin means now, or None if it cannot compute."""
    if origins.remove_team(origin).key == HERE:
        return HERE
    if origin.key.startswith(TOGETHER):
        return TOGETHER if household.others else None
    gpu = household.resolve(origin.key)
    return gpu.name if gpu else None


def follow_choice(choice: str, household: Household) -> Finding:
    if choice == options.AUTOMATIC:
        return Finding()
    if choice == options.THIS_GPU:
        return Finding(Pin(HERE, Cause.CHOICE))
    if choice == options.ALL_TOGETHER and household.others:
        return Finding(Pin(TOGETHER, Cause.CHOICE, Engine.MIXED))
    if choice == options.ALL_TOGETHER:
        return Finding(warning=Reason.CHOICE_ABSENT(choice="All together", cause=Reason.NO_OTHER_GPU()))
    gpu = household.look_up(choice)
    if gpu is not None and gpu.name in household.others:
        return Finding(Pin(gpu.name, Cause.CHOICE))
    name = gpu.name if gpu else choice.partition("/")[0][:MAX_NAME_CHARACTERS]
    return Finding(warning=Reason.CHOICE_ABSENT(choice=name, cause=household.explain_absence(name)))


def list_wanted(item: Queued, known: Origins) -> dict[str, Origin]:
    """Returns the origin of each sampler that has run before. The id of an opened image comes first."""
    wanted = {}
    for node in item.plan.loaders:
        digest = item.name_sampling(node)
        stamp = origins.read_stamp(item.extra_data, digest)
        if origin := stamp and known.resolve_stamp(digest, stamp) or known.find(digest):
            wanted[node] = origin
    return wanted


def may_change(item: Queued) -> bool:
    """Returns whether equal prompts may sample again, as with an input image that a paint program overwrites."""
    classes = item.plan.classes
    return any(classes[node].may_change for node in graph.ancestors(item.prompt, item.plan.loaders))


def list_uncached(item: Queued, known: Origins, is_cached: Callable[[str], bool]) -> dict[str, Origin]:
    """Returns the part of list_wanted that runs again, because ComfyUI's cache lacks those samplings' own results."""
    wanted = list_wanted(item, known)
    trusts_cache = wanted.keys() != item.plan.loaders.keys() or not may_change(item)

    def has_result(node: str, origin: Origin) -> bool:
        is_same = known.cached.get(item.name_sampling(node)) == origin
        return trusts_cache and is_same and is_cached(item.plan.digests[node])

    return {node: origin for node, origin in wanted.items() if not has_result(node, origin)}


def follow_origin(item: Queued, known: Origins, household: Household, is_cached: Callable[[str], bool]) -> Finding:
    """A sampling whose own result is still in ComfyUI's cache does not run again, and so fixes no place."""
    by_node = list_wanted(item, known)
    new_digests = [item.name_sampling(node) for node in item.plan.loaders if node not in by_node]
    is_foreign = any(origins.read_stamp(item.extra_data, digest) for digest in new_digests)
    warning = Reason.FOREIGN_ORIGIN() if is_foreign else ""
    wanted = list(list_uncached(item, known, is_cached).values())
    if not wanted:
        return Finding(warning=warning)
    origin = wanted[0]
    place = find_place(household, origin)
    if place is None:
        gpu = household.look_up(origin.key)
        is_shared = origin.key.startswith(TOGETHER)
        absence = Reason.NO_OTHER_GPU() if is_shared else household.explain_absence(gpu.name if gpu else origin.name)
        return Finding(warning=Reason.ORIGIN_ABSENT(origin=origin.name, cause=absence))
    if origin == origins.AFTER_FAILURE:
        return Finding(Pin(HERE, Cause.ORIGIN), Reason.ORIGIN_WAS_FALLBACK(origin=origin.name))
    if place == TOGETHER and origins.make_origin(household, place, origin.engine) != origins.remove_team(origin):
        warning = Reason.ORIGIN_HAS_OTHER_GPUS(origin=origin.name)
    elif len(set(map(origins.remove_team, wanted))) > 1:
        warning = Reason.SEVERAL_ORIGINS()
    return Finding(Pin(place, Cause.ORIGIN, origin.engine), warning)

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Chooses the GPUs that share the steps of a single prompt with ComfyUI, and the groups that they form."""

from __future__ import annotations

import math
from collections.abc import Mapping

from ...prompts.plan import Plan
from ...sentences import join_gpus
from ..gpus import GPU
from ..reasons import Reason
from ..retries import backoffs
from ..state import State
from ..timing import route_times
from ..timing.forecast import HERE
from ..timing.pace import Change
from ..workers.job import Purpose
from . import division, filters
from .division import MAX_PARTNERS, Partner, Team
from .routes import Engine, Option, Sharing, Timing, is_worth_sharing

MIN_FURTHER_SPEEDUP = 1.05  # A further partner must make the prompt this much faster.
MAX_EQUAL_RATIO = 1.1  # Equal GPUs whose times differ by less get equal shares of the tokens.


def find_sharing(state: State, plan: Plan, by_place: Mapping[str, Option]) -> Sharing | None:
    """Returns the fastest team that is ready, or else the fastest one. It is None if no team is worth it."""
    here = by_place[HERE].timing
    if here is None:
        return None
    usable = state.household.usable
    gpus = [gpu for gpu in usable if filters.check_new_partner(state, plan, gpu.name, by_place[gpu.name]) is None]
    if plan.is_video and not state.settings.divides_videos:
        gpus = [gpu for gpu in gpus if _is_equal(state, gpu)]
    found = [_share_rows(state, plan, gpu, here) for gpu in gpus]
    if plan.has_tokens and not state.backoffs.is_suspended(backoffs.identify_tokens(plan)):
        local = [gpu for gpu in gpus if not gpu.accepts_guests]
        ready = [gpu for gpu in local if _can_load(state, plan, gpu.name)]
        rows_seconds = min((each.timing.seconds for each in found if each), default=math.inf)
        # A child that cannot start would cost the prompt its whole team.
        sharing = _share_tokens(state, plan, ready, here, rows_seconds)
        found.append(sharing or _share_tokens(state, plan, local, here, rows_seconds))
    return min(filter(None, found), key=_rank, default=None)


def explain_backoff(state: State, plan: Plan) -> str:
    """Returns a clause on the failure that keeps a plan's steps from being shared, or ""."""
    if cause := state.backoffs.explain(backoffs.identify_tokens(plan)):
        local = [gpu.name for gpu in state.household.usable if not gpu.accepts_guests]
        return Reason.PARTNER_LEFT(gpu=join_gpus(local), cause=cause) if local else ""
    for gpu in state.household.others:
        if cause := state.backoffs.explain(backoffs.identify_partner(plan, gpu)):
            return Reason.PARTNER_LEFT(gpu=gpu, cause=cause)
    return ""


def _rank(sharing: Sharing) -> tuple[bool, float, bool]:
    return bool(sharing.cold_gpu), sharing.timing.seconds, not sharing.team.is_equal


def _is_equal(state: State, gpu: GPU) -> bool:
    return gpu.equals_own and gpu.name not in state.routing.unequal_partners


def _make_partner(state: State, gpu: GPU, percent: int) -> Partner:
    return Partner(gpu.name, gpu.key or gpu.name, percent, _is_equal(state, gpu))


def _share_rows(state: State, plan: Plan, gpu: GPU, here: Timing) -> Sharing | None:
    """An equal GPU loads the models while ComfyUI does. The first step would wait for an unequal one."""
    slowdown = state.forecast.slowdown(plan, gpu.name)
    if (timing := route_times.time_team(state, plan, [gpu], [slowdown], 2, here)) is None:
        return None
    partner = _make_partner(state, gpu, min(99, max(1, round(100 / (1 + slowdown)))))
    has_models = route_times.find_change(state, plan, gpu.name, Engine.COMFYUI) is not Change.FILES
    is_ready = _has_ready_child(state, gpu.name) and (partner.is_equal or has_models)
    return Sharing(Team((partner,)), timing, "" if is_ready else gpu.name)


def _share_tokens(state: State, plan: Plan, gpus: list[GPU], here: Timing, rows_seconds: float) -> Sharing | None:
    """Adds one GPU after another, from the fastest, for as long as that gains. Four members may form two pairs.

    Pairs replace only a group that is faster than rows alone. A refusal of tokens would otherwise cost the rows too.
    """
    slowdowns = {gpu.name: _find_slowdown(state, plan, gpu) for gpu in gpus}
    gpus = sorted(gpus, key=lambda gpu: (slowdowns[gpu.name], gpu.name))[:MAX_PARTNERS]
    best: Sharing | None = None
    for count in range(1, len(gpus) + 1):
        ordered = sorted(gpus[:count], key=lambda gpu: gpu.name)
        best = _choose(best, _time_groups(state, plan, ordered, 1, slowdowns, here))
    if best is not None and best.timing.seconds < rows_seconds and len(gpus) == MAX_PARTNERS:
        gpus.sort(key=lambda gpu: gpu.name)
        for own in gpus:
            ordered = [own, *(gpu for gpu in gpus if gpu is not own)]
            best = _choose(best, _time_groups(state, plan, ordered, 2, slowdowns, here))
    if best is None or is_worth_sharing(here.seconds, best.timing.seconds + route_times.CHILD_START_SECONDS):
        return best  # Such a prompt starts its children.
    return best._replace(cold_gpu=next((gpu for gpu in best.team.list_gpus() if not _can_load(state, plan, gpu)), ""))


def _choose(best: Sharing | None, other: Sharing | None) -> Sharing | None:
    """Returns the faster team. One with more partners must be clearly faster."""
    if best is None or other is None:
        return best or other
    margin = MIN_FURTHER_SPEEDUP if len(other.team.partners) > len(best.team.partners) else 1.0
    return other if margin * other.timing.seconds < best.timing.seconds else best


def _time_groups(
    state: State, plan: Plan, gpus: list[GPU], group_count: int, slowdowns: Mapping[str, float], here: Timing
) -> Sharing | None:
    chosen = [slowdowns[gpu.name] for gpu in gpus]
    timing = route_times.time_team(state, plan, gpus, chosen, group_count, here)
    partners = (_make_partner(state, gpu, percent) for gpu, percent in zip(gpus, division.share_tokens(chosen)))
    return None if timing is None else Sharing(Team(tuple(partners), group_count), timing)


def _find_slowdown(state: State, plan: Plan, gpu: GPU) -> float:
    """Ignores the noise in the times of an equal GPU, because other shares may round differently."""
    slowdown = state.forecast.slowdown(plan, gpu.name)
    return 1.0 if gpu.equals_own and max(slowdown, 1 / slowdown) < MAX_EQUAL_RATIO else slowdown


def _has_ready_child(state: State, gpu: str) -> bool:
    child = state.pool.find_own(gpu)
    return child is not None and child.is_ready and state.pool.find_worker(gpu).has_child


def _can_load(state: State, plan: Plan, gpu: str) -> bool:
    """Returns whether a child can load a plan's models while ComfyUI does. It cannot interrupt another preload."""
    child = state.pool.find_own(gpu)
    job = child.job if child else None
    loads_other_models = job is not None and job.purpose is Purpose.PRELOAD and job.plan.files != plan.files
    return _has_ready_child(state, gpu) and not loads_other_models

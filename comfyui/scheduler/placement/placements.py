# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Decides which nodes of the running prompt leave ComfyUI, once its route and its job are final."""

from __future__ import annotations

import dataclasses

from ...prompts.plan import Mode, Plan
from ...prompts.sharing import Sharing
from .. import events
from ..actions import Placed, Placement
from ..gpus import Household
from ..queued import Running
from ..reasons import Reason
from ..state import State
from ..timing import route_times
from ..workers.job import Job
from . import route_events
from .routes import Engine


def decide(state: State, running: Running, event: events.PlacementAsked) -> None:
    plan = running.item.plan
    if running.item.run_on and plan.refusal:
        _report_staying(state, running, str(plan.refusal))
    can_move = plan.can_move and not event.must_stay and not running.has_given_up_gpu
    placement = _choose(state, running, event.job, event.household or Household()) if can_move else None
    if placement is not None and plan.needs_worker and not placement.keeps_loaders:
        _report_staying(state, running, state.explain_direct_backoff(plan, placement.gpu) or str(plan.split))
        placement = None
    if placement is not None and running.restart_obstacle and not placement.keeps_loaders:
        route_events.give_up(state, running, running.restart_obstacle)
        placement = None
    if placement is not None and placement.keeps_loaders:  # Its job has won against its team, whose GPUs are now free.
        running.route = dataclasses.replace(running.route, team=None, shared_seconds=0.0)
    divisions = running.route.divisions if can_move and placement is None else ()
    kept_files = _choose_kept_files(state, plan, event)
    state.outbox.add(Placed(placement, running.route, kept_files, divisions))


def _choose_kept_files(state: State, plan: Plan, event: events.PlacementAsked) -> frozenset[frozenset[str]]:
    """Keeps the models of the prompts that the GPUs work on next, one prompt for each GPU.

    Each GPU keeps to one model where it can, but ComfyUI runs the loaders of every prompt. Without these models in its
    cache, a served prompt would evict the one that ComfyUI's own GPU needs next. A changed model must not stay, because
    ComfyUI alone would load it again.
    """
    if not plan.movable or not state.household.others or event.has_changed_model or not event.has_ram:
        return frozenset()
    upcoming = state.window[: 1 + len(state.household.others)]
    return frozenset(item.plan.files for item in upcoming if item.plan.mode is Mode.OTHER_PCS) - {plan.files}


def _report_staying(state: State, running: Running, cause: str) -> None:
    running.local_reason = Reason.COMFYUI_COMPUTES(cause=cause)
    state.notes.report(running.local_reason)


def _choose(state: State, running: Running, job: Job | None, household: Household) -> Placement | None:
    plan = running.item.plan
    run_on = running.item.run_on
    route = running.route
    # A GPU may have failed its check since the prompt has read the list.
    household = dataclasses.replace(household, excluded=(*household.excluded, *state.household.excluded))
    if plan.mode is not Mode.SHARED and not run_on:
        if job is not None:
            return _place_job(job)
        return place_on_agent(plan, route.gpu, state.household) if route.gpu else None
    if chosen := household.resolve(run_on):
        placement = place_on_agent(plan, chosen.name, household) if job is None else _place_job(job)
        return dataclasses.replace(placement, is_forced=True)
    if run_on and route.is_required:  # The cluster waits for that PC.
        return place_on_agent(plan, run_on, state.household)
    if not run_on and (route.is_required or household.others):
        return _place_together(state, plan, route.engine, household)
    _report_staying(state, running, household.explain_absence(run_on) if run_on else Reason.NO_ANSWER())
    return None


def _place_together(state: State, plan: Plan, engine: Engine, household: Household) -> Placement:
    """The coordinator would guess from a video model's name that each step has two forwards, and load two replicas."""
    sharing = Sharing(
        mixes_numerics=engine is Engine.MIXED,
        has_single_forwards=plan.is_video and route_times.count_forwards(state, plan) == 1,
    )
    return dataclasses.replace(place_on_agent(plan, "", household), sharing=sharing)


def place_on_agent(plan: Plan, gpu: str, household: Household) -> Placement:
    """Returns the placement of a split model. An empty gpu stands for all GPUs together."""
    excludes = household.list_excludes(gpu) if gpu else household.shared_excludes
    split = plan.find_split()
    return Placement(gpu, excludes, split.nodes if split else frozenset())


def _place_job(job: Job) -> Placement:
    nodes = frozenset(filter(job.own_plan.runs, job.list_nodes()))
    return Placement(job.gpu, (), nodes, keeps_loaders=True)

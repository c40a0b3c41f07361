# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Records where a prompt was sampled and how long it took, for the routes of later prompts."""

from __future__ import annotations

import dataclasses

from ...prompts import graph
from ...prompts.plan import Mode
from ...sentences import join_gpus
from .. import events
from ..placement import origins, partners, situations
from ..placement.routes import Cause, Engine
from ..queued import Running
from ..reasons import Reason
from ..retries import backoffs
from ..retries.backoffs import Attempt, Scope
from ..state import State
from . import route_times
from .estimates import TOGETHER
from .forecast import HERE
from .pace import Loaded


def record_forwards(state: State, running: Running, event: events.ForwardsCounted) -> None:
    if running.item.plan.mode is Mode.OTHER_PCS:
        route_times.record_forwards(state, running.item.plan, event.per_step, event.conditions)


def note_sampling(state: State, running: Running, event: events.SamplingEnded) -> None:
    """An earlier origin stays if only a setback has kept the sampling from returning there."""
    item = running.item
    digest = item.name_sampling(event.node)
    origin = origins.make_origin(state.household, event.place, event.engine)._replace(shares=event.shares)
    if (team := event.team) is not None:
        origin = origins.make_shared_origin(team)
        may_differ = event.has_whole_steps or event.has_replaced_partner and team.decides_result
        if may_differ and not running.route.warning:
            warning = Reason.MAY_NOT_REPEAT(gpu=join_gpus(team.list_gpus()))
            running.route = dataclasses.replace(running.route, warning=warning)
    running.origins[event.node] = origin
    known = running.wanted.get(event.node) or state.origins.find(digest)
    is_run_on = bool(item.run_on) and event.place != HERE
    is_chosen = running.route.cause is Cause.CHOICE and running.route.place == event.place
    is_automatic = situations.is_automatic(state, item)
    has_returned = known is None or known == origin or team is not None and known.key == origin.key
    if _has_hidden_input(running, event.node):
        state.origins.forget(digest)
    elif has_returned or is_run_on or is_chosen or not is_automatic and not item.run_on:
        state.origins.record(digest, origin)
    elif known is not None and is_automatic and not running.route.warning:
        running.route = dataclasses.replace(running.route, warning=_describe_deviation(known, origin))
        state.notes.report(running.route.warning)
    if not is_run_on:  # Run on has its own keys in ComfyUI's cache.
        state.origins.note_cached(digest, origin, running.members.get(event.node, set()))


def _has_hidden_input(running: Running, sampler: str) -> bool:
    """Returns whether a repetition has sampled again, because a pack's node gives it a new value, such as a seed.

    Its digest then names no image, so it must not fix the route of the next such prompt.
    """
    item = running.item
    kinds = (item.plan.classes[node] for node in graph.ancestors(item.prompt, [sampler]))
    is_repeated = running.expects_cache_hit and not item.run_on and sampler not in item.input_digests
    return is_repeated and any(kind.may_change and not kind.is_pure for kind in kinds)


def _describe_deviation(known: origins.Origin, origin: origins.Origin) -> str:
    if (known.key, known.engine) == (origin.key, origin.engine):
        return Reason.OTHER_SHARES()
    if known.key == origin.key:
        return Reason.OTHER_CODE(origin=known.name)
    return Reason.OTHER_PLACE(origin=known.name, place=origin.name)


def learn(state: State, running: Running, event: events.PromptEnded) -> None:
    """Learns from a prompt that has ended."""
    item = running.item
    route = running.route
    plan = route_times.unshare(item.plan)
    if not situations.is_automatic(state, item):
        return
    if route.place != HERE and event.fallback_reason:
        state.backoffs.count(backoffs.identify_route(plan, route.place), event.fallback_reason)
        state.routing.loaded.pop(route.place, None)
    if not event.is_success or event.fallback_reason or running.origins.keys() != plan.loaders.keys():
        return
    is_unshared = partners.count_unshared_prompt(state, running)
    if running.has_divided_steps:
        if not is_unshared:
            _judge_team(state, running, event)
        return
    if running.taken_job is not None and running.taken_job.gpu != route.place:
        return  # It was sampled ahead.
    # A queue's prompts compete with the jobs for the CPU, and a job's prompt may have begun early.
    is_typical = running.is_single and running.is_warm and not event.is_cold and not running.has_had_job_before
    seconds = _measure_total(state, running, is_typical)
    members = tuple(sorted(running.list_members())) if route.place == TOGETHER else ()
    if members:
        state.routing.members[route_times.identify_group(state, plan, route.engine)] = members
    if seconds is not None and route.engine is Engine.MIXED:
        route_times.record_mixed_total(state, plan, seconds)
    elif seconds is not None and len(members) != 1:  # The time of one GPU says nothing about all together.
        route_times.record_total(state, plan, route.place, seconds)
    if route.place == HERE:
        route_times.record_local_success(state, plan)
        _plan_trials(state, running)
        return
    state.backoffs.forget(backoffs.identify_route(plan, route.place))
    if running.taken_job is None:
        state.routing.loaded[route.place] = Loaded.of(plan)


def _measure_total(state: State, running: Running, is_typical: bool) -> float | None:
    """Returns the seconds that an ended prompt takes with loaded models, or None if it does not show them."""
    if running.has_restarted:  # A second run skips samplers.
        return None
    if is_typical:
        return state.now - running.began
    if running.route.place != TOGETHER or not running.pace.is_timed:
        return None
    # No job measures this place, and a user who alternates between models has only prompts that load them.
    step_seconds = sum(timed.step_seconds * timed.steps for timed in running.pace.time_samplers().values())
    return step_seconds + state.now - running.pace.last_step


def _judge_team(state: State, running: Running, event: events.PromptEnded) -> None:
    """A small model may compute a whole batch as fast as one row, so that a partner only adds waiting."""
    if (team := running.route.team) is None or running.may_share_later and not running.helping_partners:
        return
    plan = running.item.plan
    seconds, alone_seconds = event.delegated_times or (0.0, 0.0)
    if seconds > alone_seconds:
        partners.count_failure(state, plan, team, None, Reason.ROWS_TOO_LATE(gpu=join_gpus(team.list_gpus())))
        return
    if team.divides_tokens:
        state.backoffs.forget(backoffs.identify_tokens(plan))
    for gpu in team.list_gpus():
        state.backoffs.forget(backoffs.identify_partner(plan, gpu))


def _plan_trials(state: State, running: Running) -> None:
    """Has an idle GPU repeat the prompt if it may be faster than its times say."""
    plan = running.item.plan
    if running.is_single and running.route.cause is Cause.SPEED:
        for gpu in route_times.list_promising(state, plan):
            scope = Scope(Attempt.TRIAL, gpu, plan.shape)
            if not state.backoffs.is_suspended(scope):
                state.backoffs.count(scope, "it was measured recently")
                state.switch.request_warm_up(plan, gpu)

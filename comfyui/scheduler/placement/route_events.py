# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Gives each prompt its route."""

from __future__ import annotations

import dataclasses
import math

from ...prompts import graph
from ...prompts.plan import Mode, Plan
from .. import events, options
from ..actions import Choice, Decision, Refusal, RouteChosen, SaveOrigins
from ..queued import Queued, Running
from ..reasons import Reason
from ..retries import backoffs
from ..state import State
from ..timing import route_times
from ..timing.estimates import TOGETHER
from ..timing.forecast import HERE
from ..timing.pace import Change, Loaded
from ..workers import jobs
from . import origins, pins, reuse, routes, situations
from .routes import Cause, Engine, Route, Situation

# A prompt's route waits at most so long for each of these.
ESTIMATE_SECONDS = 1.0
NEED_SECONDS = 10.0  # It replaces ESTIMATE_SECONDS if ComfyUI cannot compute the prompt anyway.
LISTING_SECONDS = 15.0  # Soon after ComfyUI's start, one prompt waits for its earlier GPU to be listed.
STARTUP_SECONDS = 60.0
SAVE_SECONDS = 60.0  # The origins are stored this often during a queue.
PLANNED_PROMPTS = 4  # So many queued prompts get their estimates before their turn.


def restore_origins(state: State, event: events.OriginsRead) -> None:
    state.origins.restore(event.origins)
    state.routing.start = state.now


def announce_queue(state: State, event: events.QueueAnnounced) -> None:
    state.routing.announce_queue(state.now, event.count)


def read_estimates(state: State, event: events.EstimatesRead) -> None:
    state.routing.answer(state.now, event.subject, event.estimates)
    if seconds := route_times.list_estimated_seconds(event.estimates):
        state.forecast.set_estimated_seconds(event.subject.shape, seconds)
    state.outbox.tick_soon()


def prepare(state: State) -> None:
    """Asks for the estimates of the next prompts, and stores the origins. It is part of each tick."""
    for item in filter(None, (state.preview, state.latest, *state.items[:PLANNED_PROMPTS])):
        if subject := situations.find_subject(state, item):
            route_times.request_estimates(state, item, subject)
    is_due = state.is_comfyui_idle or state.now >= state.next_origins_save
    if state.origins.has_changed and state.origins.is_restored and is_due:
        state.next_origins_save = state.now + SAVE_SECONDS
        state.outbox.add(SaveOrigins(state.origins.export()))


def choose(state: State, event: events.RouteAsked) -> None:
    item = event.item
    if not situations.is_automatic(state, item):
        state.outbox.add(RouteChosen(situations.find_route(state, item, is_at_turn=True)[0]))
        return
    for gpu in state.household.others if item.plan.needs_guest else ():  # A backoff could only fail this prompt.
        state.backoffs.forget(backoffs.identify_direct(item.plan, gpu))
    reuse.offer(state, [item])
    subject = situations.find_subject(state, item)
    request_age = route_times.request_estimates(state, item, subject, is_at_turn=True) if subject else math.inf
    waiting = state.routing.count_waiting(state.now, event.queue_length)
    route, situation = situations.find_route(state, item, waiting, is_at_turn=True)
    if event.waited_seconds < _find_wait_seconds(state, item, situation, route, request_age):
        if not event.waited_seconds:
            state.outbox.tick_soon()
        state.outbox.add(RouteChosen(route, is_final=False))
    else:
        state.outbox.add(RouteChosen(route, discards_cache=_has_other_results(state, item, route)))


def choose_after_exhaustion(state: State, running: Running, event: events.MemoryExhausted) -> None:
    """Chooses the route of a prompt's second run. A pin does not count, because it may be for ComfyUI's GPU."""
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
    if max(request_age, event.waited_seconds) < NEED_SECONDS:
        state.outbox.add(RouteChosen(running.route, is_final=False))
        return
    situation = situations.describe(state, item, state.queue_length, is_at_turn=True)
    route = routes.choose_route(dataclasses.replace(situation, pin=None, is_required=bool(situation.awaited)))
    obstacle = event.obstacle or _explain_staying(state, plan, route, event.node)
    if route.place == HERE:
        advice = route_times.find_estimates(state, subject).advice
        state.outbox.add(Refusal(Reason.NO_OTHER_ROUTE(advice=advice).strip()))
    elif obstacle:
        state.outbox.add(Refusal(Reason.CANNOT_RESTART(cause=obstacle, place=routes.name_place(route.place))))
    else:
        state.outbox.add(RouteChosen(dataclasses.replace(route, is_required=True)))


def _explain_staying(state: State, plan: Plan, route: Route, node: str) -> str:
    """Returns a clause if a route cannot take a prompt's node from ComfyUI, or ""."""
    split = plan.find_split()
    job = state.find_job(plan, route.place)
    is_split = route.engine is not Engine.COMFYUI
    if is_split and split is None:
        return str(plan.split)
    moves_node = node in split.nodes if is_split and split else job is not None and job.runs(node)
    if node and not moves_node:
        return Reason.RUNS_ONLY_HERE(node=graph.describe_node(plan.prompt, node))
    return explain_rerun(state, plan, node) if is_split else ""


def explain_rerun(state: State, plan: Plan, *failed_nodes: str) -> str:
    """Returns a clause if a restart with a split model would repeat a node that may have side effects, or ""."""
    node = state.switch.find_reruns(plan).find_obstacle(failed_nodes)
    return node and Reason.WOULD_RUN_TWICE(node=node)


def _find_wait_seconds(state: State, item: Queued, situation: Situation, route: Route, request_age: float) -> float:
    """Returns how long a better basis for the choice is worth waiting for, or infinity until that is asked again."""
    choice = pins.find_choice(state.settings, item.plan)
    if situation.obstacle or choice == options.THIS_GPU and not situation.lacks_files:
        return 0.0
    if not state.origins.is_restored:
        return ESTIMATE_SECONDS
    routing = state.routing
    expects_gpu = choice != options.AUTOMATIC or bool(situation.awaited or situation.warning)
    is_unlisted = not state.household.others and not state.household.excluded
    if expects_gpu and is_unlisted and state.now - routing.start < STARTUP_SECONDS:
        routing.listing_end = min(routing.listing_end, state.now + LISTING_SECONDS)
        if state.now < routing.listing_end:
            return math.inf
    if item.plan.needs_guest and route.gpu and route.gpu not in state.household.others:
        return LISTING_SECONDS  # The prompt has waited for that PC, which the next list of GPUs has.
    if routing.is_before_first_prompt and not state.household.nodes and not state.household.others:
        return ESTIMATE_SECONDS  # The cluster may not have been asked yet. If it is off, later prompts do not wait.
    if request_age < (NEED_SECONDS if situation.need else 0.0 if situation.has_waited else ESTIMATE_SECONDS):
        return math.inf
    return 0.0


def _has_other_results(state: State, item: Queued, route: Route) -> bool:
    """Returns whether ComfyUI's cache may answer a sampler with the result of another place than the fixed one."""
    pin = state.find_pin(item).pin
    if pin is None or pin.place != route.place:
        return False
    made = origins.make_origin(state.household, route.place, route.engine)
    cached = {node: state.origins.cached.get(item.name_sampling(node)) for node in item.plan.loaders}
    if pin.cause is Cause.CHOICE:
        return any(origin is not None and origin.key != made.key for origin in cached.values())
    wanted = pins.list_wanted(item, state.origins).items()
    return any(origins.remove_team(origin) == made and cached[node] not in (None, origin) for node, origin in wanted)


def begin(state: State, running: Running, route: Route) -> None:
    """Follows the route of a prompt that has begun."""
    item = running.item
    running.route = route
    if not situations.is_automatic(state, item):
        return
    plan = route_times.unshare(item.plan)
    waiting = state.routing.count_waiting(state.now, state.queue_length)
    running.is_single = not waiting and not state.records.has_waited(item.id)
    running.is_warm = route_times.find_change(state, plan, route.place, route.engine) is Change.NONE
    state.routing.note_prompt()
    if route.place == HERE and route.reason:
        running.local_reason = route.reason
    if route.warning:
        state.notes.report(route.warning)
    if route.place != HERE:
        state.outbox.log(f"this prompt runs on {routes.name_place(route.place)}, because {route.reason}")
    if route.cold_gpu in state.list_idle_others():
        state.switch.request_warm_up(plan, route.cold_gpu)
    running.wanted = pins.list_wanted(item, state.origins)
    if _may_sample_again(state, running):  # Its job must not skip a sampler.
        results = {plan.digests[node] for node in plan.sampled}
        state.held = {digest: outputs for digest, outputs in state.held.items() if digest not in results}
    remember(state, running)
    job = state.jobs.get(item.plan.key)
    running.has_had_job_before = job is not None
    if job is not None and (pin := state.find_pin(item).pin) and not state.follows_pin(pin, plan, job.gpu):
        jobs.drop(state, job, "its prompt must run on another GPU")


def _may_sample_again(state: State, running: Running) -> bool:
    """Returns whether ComfyUI may run a sampler again although an earlier prompt's result for its digest is held."""
    item = running.item
    held = [node for node in item.input_digests if item.plan.digests[node] in state.held]
    has_other_files = any(item.name_sampling(node) not in state.origins.cached for node in held)
    return has_other_files or running.wanted.keys() == item.plan.loaders.keys() and pins.may_change(item)


def remember(state: State, running: Running) -> None:
    """Keeps the route for the workflow's next prompts."""
    route = running.route
    plan = running.item.plan
    routing = state.routing
    if route.cause is Cause.NEED and route.gpu:
        routing.homes = {**routing.homes, plan.shape: route.gpu}
    elif route.cause in (Cause.SPEED, Cause.NEED):
        routing.homes.pop(plan.shape, None)
    is_shared = state.origins.find_current(plan).key.startswith(TOGETHER)
    # A route that only avoids an absent GPU must not make later prompts forget that GPU.
    is_decisive = route.cause is Cause.NEED or route.cause is Cause.SPEED and (running.is_single or is_shared)
    if is_decisive and (route.place != HERE or state.household.others):
        state.origins.set_current(plan, origins.make_origin(state.household, route.place, route.engine))


def note_placement(state: State, running: Running) -> None:
    """Notes which models the agents and ComfyUI lose when the running prompt takes its GPUs."""
    if running.item.plan.mode is Mode.SHARED:
        state.own_models = Loaded()
        state.routing.loaded = {TOGETHER: state.routing.loaded.get(TOGETHER, Loaded())}
    elif not running.is_repetition:
        state.routing.loaded.pop(TOGETHER, None)


def warn_of_fallback(running: Running, gpu: str, reason: str) -> None:
    """Adds a warning to the history if the user has chosen the GPU. A picked image gets one when it is sampled."""
    if running.route.cause is Cause.CHOICE or running.item.run_on:
        warning = Reason.DIFFERS_FROM_CHOICE(gpu=gpu, cause=reason)
        running.route = dataclasses.replace(running.route, warning=warning)


def give_up(state: State, running: Running, reason: str) -> Decision:
    """Returns the running prompt to ComfyUI before it has begun."""
    gpu = running.route.gpu or running.chosen_gpu
    state.backoffs.count(backoffs.identify_route(running.item.plan, gpu), reason)
    state.notes.report(Reason.COMFYUI_COMPUTES(cause=reason))
    warn_of_fallback(running, gpu, reason)
    running.route = Route(HERE, reason, warning=running.route.warning)
    running.chosen_gpu = ""
    running.has_given_up_gpu = True
    running.local_reason = reason
    return Decision(Choice.COMPUTE, reason)

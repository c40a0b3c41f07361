# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds a prompt's route. It turns the state into the input of routes.py."""

from __future__ import annotations

from ...prompts.plan import Plan
from .. import options
from ..queued import Queued
from ..reasons import Clause, Reason
from ..retries import backoffs
from ..state import State
from ..timing import route_times
from ..timing.estimates import TOGETHER, Estimates, Subject
from ..timing.forecast import HERE
from ..workers.job import Purpose
from . import filters, idle_gpus, origins, pins, routes, teams
from .routes import Cause, Engine, Option, Pin, Route, Sampler, Situation


def is_automatic(state: State, item: Queued) -> bool:
    """Returns whether a prompt follows the menu. It does not if the switch is off, or if it says where it runs."""
    return state.settings.uses_other_gpus and bool(item.plan.movable) and not item.run_on


def find_subject(state: State, item: Queued) -> Subject | None:
    """Returns the estimates that a prompt's route needs, or None."""
    if not is_automatic(state, item) or not item.plan.can_move:
        return None
    plan = route_times.unshare(item.plan)
    if not state.household.others and state.origins.find_current(plan).key == HERE:
        return None
    is_chosen = pins.find_choice(state.settings, plan) == options.ALL_TOGETHER
    return route_times.make_subject(state, plan, is_chosen)


def find_route(state: State, item: Queued, waiting: int = 0, is_at_turn: bool = False) -> tuple[Route, Situation]:
    """Returns the route that the tab shows before Run, and that the prompt takes at its turn, with its basis.

    waiting is the number of prompts behind it.
    """
    plan = item.plan
    if not is_automatic(state, item):
        reason = "" if plan.movable else str(plan.refusal or Reason.NO_LOADER())
        return Route(HERE, reason, is_required=bool(plan.remote_files)), Situation({HERE: Option()})
    situation = describe(state, item, waiting, is_at_turn)
    return routes.choose_route(situation), situation


def describe(state: State, item: Queued, waiting: int = 0, is_at_turn: bool = False) -> Situation:
    """Without is_at_turn, the prompt runs alone. Only the open workflow follows a queue that is waiting now."""
    plan = route_times.unshare(item.plan)
    subject = find_subject(state, item)
    estimates = route_times.find_estimates(state, subject) if subject else Estimates()
    pin, warning = state.find_pin(item)
    has_waited = state.records.has_waited(item.id) if is_at_turn else item is state.preview and state.queue_length > 0
    samplers = _list_samplers(state, item)
    need = _find_need(state, plan, estimates)
    by_place = _list_options(state, item, estimates, pin, bool(need), is_at_turn)
    if obstacle := filters.check_workflow(state, plan):
        if not plan.can_move:
            warning = obstacle if pin and pin.place != HERE else ""
        return Situation(by_place, obstacle=obstacle, warning=warning, samplers=samplers)
    if not is_automatic(state, item):
        return Situation(by_place, allows_single_images=False)
    if pin is not None and pin.engine is Engine.COMFYUI and by_place[pin.place].engine is not pin.engine:
        warning = Reason.ORIGIN_HAS_AGENT(place=pin.place, cause=filters.explain_agent(state, plan, pin.place))
        pin = None
    exceeds_ram = estimates.exceeds_ram and not state.forecast.has_run_at(plan, HERE)
    allows_single_images = state.settings.shares_images is not False
    may_share = allows_single_images and not need and idle_gpus.may_share(state, item, waiting, has_waited)
    has_parts = plan.has_tokens or route_times.count_rows(state, plan) > 1
    return Situation(
        options=by_place,
        pin=pin,
        warning=warning,
        need=need,
        advice=estimates.advice,
        has_failed_here=route_times.has_run_out_of_memory(state, plan),
        lacks_files=bool(plan.remote_files),
        is_required=bool(plan.remote_files) or exceeds_ram and not estimates.reads_from_disk,
        awaited=_find_awaited(state, plan),
        repeats=_find_repeated(state, item),
        allows_single_images=allows_single_images,
        samplers=samplers,
        prepared_gpu=_find_prepared_gpu(state, plan, pin),
        sharing=teams.find_sharing(state, plan, by_place) if may_share else None,
        sharing_setback=teams.explain_backoff(state, plan) if may_share else "",
        sharing_obstacle=filters.explain_no_partner(state, plan) if may_share and has_parts else "",
        current=pins.find_place(state.household, state.origins.find_current(plan)) or HERE,
        waiting=waiting,
        has_waited=has_waited,
    )


def _list_samplers(state: State, item: Queued) -> tuple[Sampler, ...]:
    known = {} if state.is_next_seed(item) else pins.list_wanted(item, state.origins)
    uncached = pins.list_uncached(item, state.origins, state.held.__contains__) if known else {}
    samplers = []
    for node in item.plan.loaders:
        team = origins.read_team(state.household, known[node]) if node in known else None
        can_compute = team is not None and not filters.check_team(state, item.plan, team)
        refused = frozenset(gpu for gpu in state.household.others if filters.check_sampler(state, item.plan, gpu, node))
        samplers.append(Sampler(node, node not in known, team, can_compute and node in uncached, refused))
    return tuple(samplers)


def _find_prepared_gpu(state: State, plan: Plan, pin: Pin | None) -> str:
    job = state.jobs.get(plan.key)
    if job is None or not state.is_guess(job) or not job.has_sampled:
        return ""
    return job.gpu if pin is None or state.follows_pin(pin, plan, job.gpu) else ""


def _list_options(
    state: State, item: Queued, estimates: Estimates, pin: Pin | None, is_needed: bool, is_at_turn: bool
) -> dict[str, Option]:
    """Lists all GPUs together only if a need or a pin could choose them."""
    plan = route_times.unshare(item.plan)
    engines = {HERE: Engine.COMFYUI}
    for gpu in state.household.others:
        has_ram = not estimates.exceeds_ram or plan.missing_files
        engines[gpu] = Engine.COMFYUI if state.has_worker(plan, gpu) and has_ram else Engine.AGENT
    is_pinned = pin is not None and pin.place == TOGETHER
    if state.household.others and (is_needed or is_pinned):
        usual = Engine.MIXED if route_times.make_subject(state, plan).numerics else Engine.AGENT
        engines[TOGETHER] = pin.engine if pin and pin.place == TOGETHER and pin.engine else usual
    jobs = state.list_computing_jobs() if is_at_turn else []
    waiting_keys = {other.plan.key for other in state.window} - {item.plan.key}
    serving = (job for job in jobs if job.plan.key in waiting_keys and job.purpose is not Purpose.TRIAL)
    busy = {job.gpu: state.now - job.pace.start + state.ready_in(job) for job in serving}
    by_place = {}
    for place, engine in engines.items():
        listed = state.household.find(place)
        by_place[place] = Option(
            timing=route_times.time_place(state, plan, place, engine, estimates),
            engine=engine,
            obstacle=filters.check_fit(state, plan, place, estimates),
            doubt=None if place in (HERE, TOGETHER) else _find_doubt(state, plan, place, engine),
            has_failed=state.backoffs.is_suspended(backoffs.identify_route(plan, place)),
            has_failed_jobs=state.backoffs.is_suspended(backoffs.identify_work(plan, place)),
            busy_seconds=busy.get(place, 0.0),
            memory_bytes=listed.memory_bytes if listed else 0,
            members=route_times.expect_members(state, plan, engine, estimates) if place == TOGETHER else (),
        )
    return by_place


def _find_doubt(state: State, plan: Plan, place: str, engine: Engine) -> Clause | None:
    """A child cannot interrupt a loader, so a preload of other models holds it for an unknown time."""
    child = state.pool.find_own(place) if engine is Engine.COMFYUI else None
    job = child.job if child else None
    if job is not None and job.purpose is Purpose.PRELOAD and job.plan.files != plan.files:
        return Reason.MUST_LOAD(place=place)
    return filters.check_move(state, plan, place, engine)


def _find_need(state: State, plan: Plan, estimates: Estimates) -> str:
    for name, pcs in plan.remote_files.items():
        return Reason.REMOTE_FILE(name=name, pcs=" and ".join(pcs))
    if route_times.has_run_out_of_memory(state, plan):
        return Reason.OUT_OF_MEMORY()
    if estimates.exceeds_ram and not state.forecast.has_run_at(plan, HERE):
        return Reason.EXCEEDS_RAM()
    return filters.check_fit(state, plan, HERE, estimates) or ""


def _find_awaited(state: State, plan: Plan) -> str:
    """Returns the absent GPU that had a workflow's previous prompt, or else an absent PC with its files."""
    current = state.origins.find_current(plan)
    names = [] if current.key == HERE or current.key.startswith(TOGETHER) else [current.name]
    names += [pc for pcs in plan.remote_files.values() for pc in pcs]
    household = state.household
    present = {*household.others, *(gpu.node for gpu in household.usable), *household.excluded}
    unwanted = {name for gpu in household.gpus if gpu.is_withheld for name in (gpu.name, gpu.node)}
    return next((name for name in names if name not in present | unwanted), "")


def _find_repeated(state: State, item: Queued) -> Pin | None:
    digests = item.plan.sampler_digests
    if state.is_next_seed(item) or not digests <= state.held.keys() & state.origins.cached.keys():
        return None
    if pins.may_change(item):
        return None
    origin = state.origins.cached[min(digests)]
    place = pins.find_place(state.household, origin)
    return Pin(HERE, Cause.CACHE, Engine.COMFYUI) if place is None else Pin(place, Cause.CACHE, origin.engine)

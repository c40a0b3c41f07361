# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Chooses where the running prompt is computed: here, elsewhere or together. It is a pure function of a Situation.

A *place* is forecast.HERE, the name of another GPU, or estimates.TOGETHER. docs/design/routes.md has the rules.
"""

from __future__ import annotations

import dataclasses
import enum
import math
from collections.abc import Mapping
from typing import NamedTuple

from ...sentences import join_gpus
from ..reasons import Clause, Reason
from ..timing.estimates import TOGETHER
from ..timing.forecast import HERE
from .division import Team

MIN_SPEEDUP = 1.25  # Another GPU must be this much faster than ComfyUI's.
MIN_SHARED_SPEEDUP = 1.3  # Several GPUs need this gain to share a prompt.
MIN_LONG_SPEEDUP = 1.15  # It suffices, except for rows, if it saves MIN_LONG_SAVED_SECONDS.
MIN_LONG_SAVED_SECONDS = 10.0
MIN_QUEUE_SPEEDUP = 2.0  # A queue's first prompt needs this gain to move, because ComfyUI's GPU is then idle.
MAX_QUEUE_SPEEDUP = 4.0  # This gain always suffices, because an early first image is worth that idle time.
MIN_SAVED_SECONDS = 1.0


class Engine(enum.Enum):
    """The code that computes. The values are stored."""

    COMFYUI = "comfyui"  # ComfyUI itself, or a worker.
    AGENT = "agent"  # A split model.
    MIXED = "mixed"  # Agents whose GPUs may share a forward although they round differently.


class Cause(enum.Enum):
    SPEED = enum.auto()
    NEED = enum.auto()  # ComfyUI lacks a file or the memory.
    ORIGIN = enum.auto()  # This place has made the same sampling before.
    CACHE = enum.auto()  # ComfyUI's cache has the samplings, so little is left to compute.
    CHOICE = enum.auto()  # The user has chosen it in the menu.


class Timing(NamedTuple):
    seconds: float  # Of one prompt with loaded models.
    is_measured: bool = False
    setup_seconds: float = 0.0  # For starting a child and loading the models, if that is still necessary.
    copy_seconds: float = 0.0


@dataclasses.dataclass(frozen=True)
class Option:
    """A place that is present."""

    timing: Timing | None = None
    engine: Engine = Engine.AGENT
    obstacle: Clause | None = None  # Why the prompt does not fit there.
    doubt: Clause | None = None  # Why it is not worth a try if ComfyUI can compute the prompt.
    has_failed: bool = False  # That doubt is a recent failure.
    has_failed_jobs: bool = False  # Its recent jobs for this workflow have failed.
    busy_seconds: float = 0.0  # It samples another prompt of the queue, whose work would be lost.
    memory_bytes: int = 0
    members: tuple[str, ...] = ()  # Of TOGETHER: the places that would compute the steps. It is empty if unknown.


class Pin(NamedTuple):
    """A place that is fixed, whatever its speed."""

    place: str
    cause: Cause
    engine: Engine | None = None  # None if the place's usual one applies.


class Sharing(NamedTuple):
    """The GPUs with which ComfyUI could share the steps of a single prompt."""

    team: Team
    timing: Timing
    cold_gpu: str = ""  # This partner's child must first start or load, so the team cannot take this prompt.


class Sampler(NamedTuple):
    """One sampler of the prompt. A sampling that was made before keeps the division of its steps."""

    node: str
    is_new: bool = True
    team: Team | None = None  # It has shared the earlier sampling's steps.
    needs_team: bool = False  # That team can compute, and ComfyUI's cache lacks the result.
    refused_gpus: frozenset[str] = frozenset()  # They cannot build its models.


@dataclasses.dataclass(frozen=True)
class Situation:
    options: Mapping[str, Option]  # By place. HERE is always among them.
    obstacle: str = ""  # A clause on why the workflow cannot move.
    pin: Pin | None = None
    warning: str = ""  # A clause on why a pin cannot be followed exactly.
    need: str = ""  # A clause on why ComfyUI should not compute it.
    advice: str = ""  # A sentence on what would fit, if nothing does.
    lacks_files: bool = False
    has_failed_here: bool = False  # ComfyUI has run out of memory, so the need is more than a forecast.
    is_required: bool = False  # ComfyUI cannot even try.
    awaited: str = ""  # An absent PC or GPU that could compute it.
    repeats: Pin | None = None  # It is set if ComfyUI's cache has all samplings, from this place.
    allows_single_images: bool = True
    samplers: tuple[Sampler, ...] = (Sampler(""),)
    prepared_gpu: str = ""  # It has sampled the prompt before Run.
    sharing: Sharing | None = None
    sharing_setback: str = ""  # A clause on why a backoff prevents shared steps.
    sharing_obstacle: str = ""  # A clause on the node that does.
    current: str = HERE  # The place of the workflow's previous single prompt.
    waiting: int = 0  # The number of prompts behind it.
    has_waited: bool = False  # It was queued while the previous prompt ran.


@dataclasses.dataclass(frozen=True)
class Route:
    place: str = HERE
    reason: str = ""  # A clause. It is empty if the queue's schedule decides.
    cause: Cause = Cause.SPEED
    engine: Engine = Engine.COMFYUI
    is_required: bool = False  # It has no fallback to ComfyUI's models, and waits for an absent PC.
    is_needed: bool = False  # ComfyUI lacks a file or the memory, whatever has caused this route.
    warning: str = ""  # A clause.
    cold_gpu: str = ""  # This GPU would be faster with loaded models, so it loads them meanwhile.
    team: Team | None = None  # It shares the steps of ComfyUI's own model. The place is then HERE.
    shared_seconds: float = 0.0  # The expected time with that team, or 0 if it is unknown.
    divisions: tuple[tuple[str, Team], ...] = ()  # The samplers whose steps are divided, each with its team.
    members: tuple[str, ...] = ()  # See Option.members.
    prepared_gpu: str = ""  # ComfyUI adopts the image that this GPU has sampled before Run.
    times: Mapping[str, Timing] = dataclasses.field(default_factory=dict)  # Of its place, and of the alternative.

    @property
    def gpu(self) -> str:
        """The only GPU that computes instead of ComfyUI's, or ""."""
        return "" if self.place == TOGETHER else self.place

    def list_places(self) -> tuple[str, ...]:
        """Returns the GPUs that are expected to compute steps. TOGETHER stands for an unknown group."""
        if self.prepared_gpu:
            return (self.prepared_gpu,)
        return (HERE, *self.team.list_gpus()) if self.team else self.members or (self.place,)


def name_place(place: str) -> str:
    return {HERE: "this GPU", TOGETHER: "all GPUs together"}.get(place, place)


def is_worth_sharing(alone_seconds: float, shared_seconds: float) -> bool:
    """Returns whether several GPUs are clearly faster than one, by tokens or as a split model."""
    saved_seconds = alone_seconds - shared_seconds
    min_speedup = MIN_LONG_SPEEDUP if saved_seconds >= MIN_LONG_SAVED_SECONDS else MIN_SHARED_SPEEDUP
    return saved_seconds >= MIN_SAVED_SECONDS and alone_seconds >= min_speedup * shared_seconds


def choose_route(situation: Situation) -> Route:
    route = _choose(situation) if situation.sharing is None else _choose_with_sharing(situation, situation.sharing)
    route = _divide_steps(situation, route)
    timings = {place: option.timing for place, option in situation.options.items() if option.timing}
    others = [place for place in timings if place != HERE and not situation.options[place].obstacle]
    alternative = HERE if route.place != HERE else min(others, key=lambda place: timings[place].seconds, default=HERE)
    shown = (route.place,) if situation.need and route.place != HERE else (route.place, alternative)
    return dataclasses.replace(
        route,
        is_required=situation.is_required and route.place != HERE,
        is_needed=bool(situation.need),
        warning=route.warning or situation.warning,
        members=situation.options.get(route.place, Option()).members,
        prepared_gpu=situation.prepared_gpu,
        times={place: timings[place] for place in shown if place in timings},
    )


def _divide_steps(situation: Situation, route: Route) -> Route:
    """Gives the new samplers the route's team, and the others the team of their earlier sampling."""
    if route.place != HERE or route.cause is Cause.CHOICE:
        return route
    divisions = []
    computing = []
    for sampler in situation.samplers:
        team = route.team if sampler.is_new else sampler.team
        if team and not (sampler.is_new and sampler.refused_gpus.intersection(team.list_gpus())):
            divisions.append((sampler.node, team))
            computing += [team] if sampler.is_new or sampler.needs_team else []
    team = next(iter(computing), None)
    is_timed = team is not None and route.team is not None and team.list_gpus() == route.team.list_gpus()
    seconds = route.shared_seconds if is_timed else 0.0
    return dataclasses.replace(route, team=team, shared_seconds=seconds, divisions=tuple(divisions))


def _choose_with_sharing(situation: Situation, sharing: Sharing) -> Route:
    """The other places must beat the shared steps, even if the team is not ready for this one prompt."""
    options = {**situation.options, HERE: dataclasses.replace(situation.options[HERE], timing=sharing.timing)}
    route = _choose(dataclasses.replace(situation, options=options))
    if route.place != HERE or route.cause not in (Cause.SPEED, Cause.ORIGIN):
        return route
    if sharing.cold_gpu:
        reason = Reason.MUST_LOAD(place=sharing.cold_gpu) if route.cause is Cause.SPEED else route.reason
        return dataclasses.replace(route, reason=reason, cold_gpu=route.cold_gpu or sharing.cold_gpu)
    gpus = sharing.team.list_gpus()
    names = join_gpus([name_place(HERE), *gpus])
    reason = Reason.SHARES_STEPS(gpus=names) if route.cause is Cause.SPEED else route.reason
    cold_gpu = "" if route.cold_gpu in gpus else route.cold_gpu
    seconds = sharing.timing.seconds
    return dataclasses.replace(route, reason=reason, cold_gpu=cold_gpu, team=sharing.team, shared_seconds=seconds)


def _choose(situation: Situation) -> Route:
    pin = situation.pin
    if situation.obstacle:
        return Route(HERE, situation.obstacle)
    if pin is not None and pin.place == HERE and situation.lacks_files:
        warning = Reason.CHOICE_LACKS_FILES(need=situation.need)
        return dataclasses.replace(_choose_fitting(situation), warning=warning)
    if pin is not None:
        return _make_route(situation, pin.place, _explain_pin(pin), pin.cause, pin.engine)
    if situation.need:
        return _choose_fitting(situation)
    if (repeats := situation.repeats) is not None:
        # Replaced loaders stay, so that ComfyUI loads nothing. A job would only repeat finished work.
        place = HERE if repeats.engine is Engine.COMFYUI else repeats.place
        return _make_route(situation, place, Reason.HAS_RESULT(), Cause.CACHE, repeats.engine)
    if not situation.allows_single_images:
        return Route(HERE, "" if situation.has_waited or situation.waiting else Reason.SINGLE_IMAGES_OFF())
    route = _choose_fastest(situation)
    return dataclasses.replace(route, cold_gpu=_find_cold_gpu(situation, route))


def _find_cold_gpu(situation: Situation, route: Route) -> str:
    """Returns the GPU that a single prompt would take instead of its route if every GPU had the models, or ""."""
    if situation.waiting or situation.has_waited:
        return ""
    warm = {
        place: dataclasses.replace(option, timing=option.timing and Timing(option.timing.seconds))
        for place, option in situation.options.items()
    }
    gpu = _choose_fastest(dataclasses.replace(situation, options=warm)).gpu
    return "" if gpu == route.gpu else gpu


def _make_route(situation: Situation, place: str, reason: str, cause: Cause, engine: Engine | None = None) -> Route:
    return Route(place, reason, cause, engine or situation.options.get(place, Option()).engine)


def _explain_pin(pin: Pin) -> str:
    return Reason.CHOSEN_IN_TAB() if pin.cause is Cause.CHOICE else Reason.SAME_ROUTE()


def _cost(situation: Situation, place: str) -> float:
    """Returns a prompt's seconds with the whole setup, because a GPU could also get ready in the background."""
    option = situation.options[place]
    timing = option.timing
    if timing is None:
        return math.inf
    return timing.seconds + timing.setup_seconds + timing.copy_seconds + option.busy_seconds


def _find_best(situation: Situation, gpus: list[str]) -> str:
    """Returns the fastest of some GPUs. The current one stays unless another is clearly faster."""

    def rank(gpu: str) -> tuple[float, float, int]:
        option = situation.options[gpu]
        margin = MIN_SPEEDUP if gpu == situation.current else 1.0
        return _cost(situation, gpu) / margin, option.busy_seconds, -option.memory_bytes

    return min(gpus, key=rank, default=HERE)


def _choose_fitting(situation: Situation) -> Route:
    """Prefers a worker, and then one agent, because all GPUs together include the GPU that lacks memory or files."""
    fitting = {place: option for place, option in situation.options.items() if place != HERE and not option.obstacle}
    if not situation.is_required and not situation.has_failed_here:
        fitting = {place: option for place, option in fitting.items() if not option.has_failed}
    gpus = [place for place in fitting if place != TOGETHER]
    working = [gpu for gpu in gpus if not fitting[gpu].has_failed and not fitting[gpu].has_failed_jobs]
    workers = [gpu for gpu in working if fitting[gpu].engine is Engine.COMFYUI]
    place = _find_best(situation, [gpu for gpu in gpus if not fitting[gpu].doubt] or workers or working or gpus)
    if place == HERE and TOGETHER in fitting:
        place = TOGETHER
    elif place == HERE and situation.is_required:  # The cluster then waits for the absent PC, or says what would fit.
        route = _make_route(situation, situation.awaited or TOGETHER, situation.need, Cause.NEED)
        return route if situation.awaited else dataclasses.replace(route, warning=situation.advice.removesuffix("."))
    if place == HERE:
        return Route(HERE, Reason.NO_TAKER(), warning=situation.need)
    return _make_route(situation, place, situation.need, Cause.NEED)


def _choose_fastest(situation: Situation) -> Route:
    options = situation.options
    timed = {place: option for place, option in options.items() if option.timing and not option.obstacle}
    if HERE not in timed:
        return Route(HERE, _explain_staying(situation))
    gpus = [place for place, option in timed.items() if place not in (HERE, TOGETHER) and not option.doubt]
    best = _find_best(situation, gpus)
    if best == HERE or not _is_clearly_faster(situation, best, _find_min_speedup(situation, best, gpus)):
        return Route(HERE, _explain_staying(situation))
    return _make_route(situation, best, _describe_gain(situation, best), Cause.SPEED)


def _describe_gain(situation: Situation, place: str) -> str:
    """Only two measurements give a ratio."""
    here = situation.options[HERE].timing
    there = situation.options[place].timing
    if here and there and here.is_measured and there.is_measured:
        return Reason.MEASURED_FASTER(place=place, speedup=here.seconds / there.seconds)
    return Reason.EXPECTED_FASTER(place=place)


def _seconds(situation: Situation, place: str) -> float:
    timing = situation.options[place].timing
    return timing.seconds if timing else math.inf


def _find_min_speedup(situation: Situation, best: str, gpus: list[str]) -> float:
    """In a queue, ComfyUI's GPU stays idle only if the other GPUs finish all prompts before it would finish one."""
    if situation.has_waited:
        return max(MIN_SPEEDUP, 1.0 + situation.waiting)
    if not situation.waiting:
        return MIN_SPEEDUP
    capacity = sum(_seconds(situation, best) / _seconds(situation, gpu) for gpu in gpus)
    return min(MAX_QUEUE_SPEEDUP, max(MIN_QUEUE_SPEEDUP, (1 + situation.waiting) / capacity))


def _is_clearly_faster(situation: Situation, gpu: str, min_speedup: float) -> bool:
    """The current GPU of a single prompt only has to beat ComfyUI at all, so that the route does not alternate."""
    saved_seconds = _cost(situation, HERE) - _cost(situation, gpu)
    if _seconds(situation, gpu) >= _seconds(situation, HERE):  # A setup alone is no reason to move.
        return False
    if gpu == situation.current and not situation.waiting:
        return saved_seconds > 0
    busy_seconds = situation.options[gpu].busy_seconds
    is_lasting = min_speedup * _seconds(situation, gpu) + busy_seconds <= _seconds(situation, HERE)
    return is_lasting and saved_seconds >= MIN_SAVED_SECONDS


def _explain_staying(situation: Situation) -> str:
    """Returns why the most promising other place is not used."""
    others = {place: option for place, option in situation.options.items() if place not in (HERE, TOGETHER)}
    if situation.has_waited:
        return ""
    if not others:
        return Reason.NO_OTHER_GPU()
    if situation.sharing_setback:
        return situation.sharing_setback
    fitting = [place for place, option in others.items() if not option.obstacle]
    if not fitting:
        return next(iter(others.values())).obstacle or ""
    place = min(fitting, key=lambda each: _seconds(situation, each))
    option = others[place]
    if option.timing is None or situation.options[HERE].timing is None:
        return situation.sharing_obstacle or option.doubt or Reason.NO_ESTIMATES()
    local_seconds = _seconds(situation, HERE)
    if MIN_SPEEDUP * option.timing.seconds > local_seconds:
        return situation.sharing_obstacle or Reason.NO_GAIN()
    if local_seconds - option.timing.seconds < MIN_SAVED_SECONDS:
        return Reason.SMALL_GAIN(place=place)
    if option.doubt:
        return option.doubt
    if situation.waiting or option.busy_seconds:
        return Reason.SERVES_QUEUE()
    return Reason.MUST_COPY(place=place) if option.timing.copy_seconds else Reason.MUST_LOAD(place=place)

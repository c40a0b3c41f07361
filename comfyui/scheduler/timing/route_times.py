# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Tells how long one prompt takes at each place. Estimates come first, and measurements replace or correct them.

All plans here have Mode.OTHER_PCS, whichever route their prompts take. The measurements are in Forecast.times.
"""

from __future__ import annotations

import dataclasses
import math
import statistics
from collections.abc import Hashable, Sequence

from ...prompts.plan import Mode, Plan
from ..actions import ReadEstimates
from ..gpus import GPU
from ..placement import division, schedule
from ..placement.routes import MIN_SAVED_SECONDS, MIN_SHARED_SPEEDUP, MIN_SPEEDUP, Engine, Timing, is_worth_sharing
from ..placement.routing import Reading
from ..queued import Queued
from ..state import State
from .estimates import ANY_NUMERICS, TOGETHER, Estimates, Subject
from .forecast import ANY_WORK, CORRECTION, HERE, TOTAL, name_models
from .pace import Change, Loaded
from .times import Key, Series

CHILD_START_SECONDS = 20.0  # A worker starts like ComfyUI. This is a guess.
REQUEST_SECONDS = 60.0  # After this time, a request for estimates counts as lost.
RETRY_SECONDS = 5.0  # A request that gives no estimates is repeated after this time.
QUICK_SECONDS = 1.0  # A coordinator that fails more slowly hangs, so no prompt waits for the next request.
REFRESH_SECONDS = 60.0  # Copies and free memory change, so older estimates are read again at the next prompt.
DOUBT_SECONDS = 600.0  # ComfyUI's GPU gets a second try this long after a single slow or failed prompt.
TOTAL_SAMPLES = 2
SHARED_SAMPLES = 6  # The total of all GPUs together is the mean of so many measurements.
CORRECTION_SAMPLES = 3

# These quantities are kept for a model with a size.
SLOW_COUNT = "slow prompts"  # It counts ComfyUI's consecutive prompts that took much longer than estimated.
MEMORY_COUNT = "prompts out of memory"  # It counts its consecutive prompts that ran out of memory.
FORWARDS = "forwards per step"
CONDITIONS = "conditions per step"
MIXED_TOTAL = "total with any numerics"  # Automatic must not take Engine.MIXED's time for another engine's.


def unshare(plan: Plan) -> Plan:
    """Returns the plan under which a prompt is timed."""
    return dataclasses.replace(plan, mode=Mode.OTHER_PCS) if plan.mode is Mode.SHARED else plan


def _find(state: State, place: str, work: str, quantity: str) -> float | None:
    series = state.forecast.times.find(place, work, quantity)
    return series.best if series else None


def _add(state: State, key: Key, value: float, max_values: int = 1) -> None:
    state.forecast.times.add(key, Series((value,), state.now, object()), max_values)


# The following functions are about estimates.


def count_forwards(state: State, plan: Plan) -> int:
    """Returns a step's forwards as ComfyUI has counted them, and until then as the prompt's inputs suggest."""
    return int(_find(state, HERE, plan.kind, FORWARDS) or plan.forwards_per_step)


def count_rows(state: State, plan: Plan) -> int:
    """Returns the parts of a step that a partner could take. A patch keeps only a split model's conditions together."""
    return max(count_forwards(state, plan), int(_find(state, HERE, plan.kind, CONDITIONS) or 0))


def record_forwards(state: State, plan: Plan, forwards_per_step: int, conditions: int) -> None:
    _add(state, Key(HERE, plan.kind, FORWARDS), forwards_per_step)
    _add(state, Key(HERE, plan.kind, CONDITIONS), conditions)


def make_subject(state: State, plan: Plan, is_all_together: bool = False) -> Subject:
    """is_all_together means that choice of the menu."""
    mixes_numerics = is_all_together or plan.is_video and state.settings.divides_videos
    return Subject(plan.shape, count_forwards(state, plan), ANY_NUMERICS if mixes_numerics else "")


def find_estimates(state: State, subject: Subject) -> Estimates:
    """Until the counted forwards have their estimates, those of the same shape apply."""
    readings = state.routing.readings
    similar = (reading for other, reading in reversed(readings.items()) if other.shape == subject.shape)
    reading = readings.get(subject) or next(similar, None)
    return reading.estimates if reading else Estimates()


def request_estimates(state: State, item: Queued, subject: Subject, is_at_turn: bool = False) -> float:
    """Asks for missing or outdated estimates. Returns the age of a request that is worth waiting for, or infinity."""
    routing = state.routing
    reading = routing.readings.get(subject)
    is_missing = reading is None or reading.gpus != state.household.others
    age = state.now - reading.time if reading else 0.0
    has_failed = reading is not None and not reading.estimates.by_place and age > RETRY_SECONDS
    request = routing.requests.get(subject)
    is_requested = request is not None and state.now - request.time < REQUEST_SECONDS
    if not is_requested and (is_missing or is_at_turn and (has_failed or age > REFRESH_SECONDS)):
        routing.requests[subject] = Reading(Estimates(), state.now, state.household.others)
        direct_gpus = frozenset(gpu for gpu in state.household.others if state.has_worker(unshare(item.plan), gpu))
        state.outbox.add(ReadEstimates(subject, item, state.household, direct_gpus))
    may_succeed = has_failed and reading is not None and reading.answer_seconds < QUICK_SECONDS
    request = routing.requests.get(subject)
    return state.now - request.time if request is not None and (is_missing or may_succeed) else math.inf


def _estimate_seconds(estimates: Estimates, place: str) -> float | None:
    estimate = estimates.by_place.get(place)
    return estimate.seconds if estimate and not estimate.obstacle and estimate.seconds > 0 else None


def list_estimated_seconds(estimates: Estimates) -> dict[str, float]:
    return {place: seconds for place in estimates.by_place if (seconds := _estimate_seconds(estimates, place))}


# The following functions learn from prompts.


def record_total(state: State, plan: Plan, place: str, seconds: float) -> None:
    _add(state, Key(place, plan.kind, TOTAL), seconds, SHARED_SAMPLES if place == TOGETHER else TOTAL_SAMPLES)
    estimated = _estimate_seconds(find_estimates(state, make_subject(state, plan)), place)
    if estimated:
        for work in (name_models(plan.models), ANY_WORK):
            _add(state, Key(place, work, CORRECTION), seconds / estimated, CORRECTION_SAMPLES)


def record_mixed_total(state: State, plan: Plan, seconds: float) -> None:
    _add(state, Key(TOGETHER, plan.kind, MIXED_TOTAL), seconds, SHARED_SAMPLES)


def identify_group(state: State, plan: Plan, engine: Engine) -> Hashable:
    """Returns the facts on which the coordinator's choice among all GPUs depends."""
    return plan.kind, engine, state.household.others


def record_local_success(state: State, plan: Plan) -> None:
    estimated = _estimate_seconds(find_estimates(state, make_subject(state, plan)), HERE)
    measured = state.forecast.measure_total(plan, HERE)
    _count(state, plan, SLOW_COUNT, bool(estimated and measured and measured > schedule.SLOW * estimated))
    _count(state, plan, MEMORY_COUNT, False)


def record_out_of_memory(state: State, plan: Plan) -> None:
    _count(state, plan, MEMORY_COUNT, True)


def _count(state: State, plan: Plan, quantity: str, has_happened: bool) -> None:
    count = _find(state, HERE, plan.kind, quantity) or 0
    if has_happened or count:
        _add(state, Key(HERE, plan.kind, quantity), count + 1 if has_happened else 0)


def forget_failures(state: State) -> None:
    """Lets ComfyUI and all GPUs together try again. Only an idle GPU can be measured without a user's prompt."""
    state.forecast.times.forget(lambda key: key.quantity == MEMORY_COUNT or key.gpu == TOGETHER)


def _is_doubted(state: State, plan: Plan, quantity: str) -> bool:
    """Returns whether a single setback of ComfyUI is so old that another program may have caused it."""
    series = state.forecast.times.find(HERE, plan.kind, quantity)
    return series is not None and series.best == 1 and state.now - series.time > DOUBT_SECONDS


# The following functions forecast.


def expect_members(state: State, plan: Plan, engine: Engine, estimates: Estimates) -> tuple[str, ...]:
    """Returns the places that would compute with all GPUs together. An earlier prompt overrides the estimate."""
    estimate = estimates.by_place.get(TOGETHER)
    return state.routing.members.get(identify_group(state, plan, engine)) or (estimate.members if estimate else ())


def has_run_out_of_memory(state: State, plan: Plan) -> bool:
    return bool(_find(state, HERE, plan.kind, MEMORY_COUNT)) and not _is_doubted(state, plan, MEMORY_COUNT)


def _time_here(state: State, plan: Plan, estimates: Estimates) -> Timing | None:
    estimated = _estimate_seconds(estimates, HERE)
    measured = state.forecast.measure_total(plan, HERE)
    if measured and estimated and _is_doubted(state, plan, SLOW_COUNT):
        return Timing(estimated)
    if measured:
        return Timing(measured, is_measured=True)
    expected = state.forecast.correct_estimate(plan, HERE)
    return Timing(expected) if estimated and expected else None


def _expect_elsewhere(state: State, plan: Plan, place: str, estimates: Estimates) -> float | None:
    """A GPU's speed with other models is enough for a queue, but not for moving a single prompt."""
    here = _time_here(state, plan, estimates)
    has_estimate = _estimate_seconds(estimates, place) is not None
    if here and (has_estimate and _estimate_seconds(estimates, HERE) or state.forecast.find_slowdown(plan, place)):
        return here.seconds * state.forecast.slowdown(plan, place)
    return state.forecast.correct_estimate(plan, place) if has_estimate else None


def _scale_to_measurements(state: State, plan: Plan, estimates: Estimates) -> float:
    """Returns the estimate of all GPUs together, corrected by the sum of their measured speeds.

    It is 0 unless each GPU has been measured.
    """
    places = (HERE, *state.household.others)
    measured = [1 / seconds for place in places if (seconds := state.forecast.measure_total(plan, place))]
    estimated = [1 / seconds for place in places if (seconds := _estimate_seconds(estimates, place))]
    if not len(measured) == len(estimated) == len(places):
        return 0.0
    return (_estimate_seconds(estimates, TOGETHER) or 0.0) * sum(estimated) / sum(measured)


def _time_together(state: State, plan: Plan, estimates: Estimates) -> Timing | None:
    """The mean counts, because a slow prompt is no disturbance: a new text's encoder may evict the shared model."""
    if (total := state.forecast.times.find(TOGETHER, plan.kind, TOTAL)) is not None:
        return Timing(statistics.mean(total.values), is_measured=True)
    if (estimated := _estimate_seconds(estimates, TOGETHER)) is None:
        return None
    expected = estimated * state.forecast.find_correction(plan, TOGETHER)
    return Timing(max(expected, _scale_to_measurements(state, plan, estimates)))


def _time_mixed(state: State, plan: Plan, estimates: Estimates) -> Timing | None:
    if (total := state.forecast.times.find(TOGETHER, plan.kind, MIXED_TOTAL)) is not None:
        return Timing(statistics.mean(total.values), is_measured=True)
    estimated = _estimate_seconds(estimates, TOGETHER)
    return Timing(estimated * state.forecast.find_correction(plan, HERE)) if estimated else None


def time_place(state: State, plan: Plan, place: str, engine: Engine, estimates: Estimates) -> Timing | None:
    """Returns None if there is neither a measurement nor an estimate."""
    estimate = estimates.by_place.get(place)
    if place == HERE:
        timing = _time_here(state, plan, estimates)
    elif engine is Engine.MIXED:
        timing = _time_mixed(state, plan, estimates)
    elif place == TOGETHER:
        timing = _time_together(state, plan, estimates)
    elif measured := state.forecast.measure_total(plan, place):
        timing = Timing(measured, is_measured=True)
    else:
        expected = _expect_elsewhere(state, plan, place, estimates)
        timing = Timing(expected) if expected else None
    if timing is None:
        return None
    setup_seconds = CHILD_START_SECONDS * _count_child_starts(state, plan, place, engine)
    if estimate is None or find_change(state, plan, place, engine) is not Change.FILES:
        return timing._replace(setup_seconds=setup_seconds)
    gpus = state.household.others if place == TOGETHER else [place]
    has_files = all(state.switch.is_warm(plan, gpu) for gpu in gpus)
    copy_seconds = 0.0 if has_files else estimate.copy_seconds
    return timing._replace(setup_seconds=setup_seconds + estimate.load_seconds, copy_seconds=copy_seconds)


def _expect_sampling_seconds(state: State, plan: Plan, here: Timing) -> float:
    """Returns the time of a prompt's steps in ComfyUI. Until they are measured, the whole prompt stands for them."""
    return min(here.seconds, state.forecast.sampling_seconds(plan) or math.inf)


def time_team(
    state: State, plan: Plan, gpus: Sequence[GPU], slowdowns: Sequence[float], group_count: int, here: Timing
) -> Timing | None:
    """Returns None unless ComfyUI and these partners, with their slowdowns, are clearly faster than each of them alone.

    Until ComfyUI has timed the models, a division by tokens must also gain with the fastest kernels. A block check that
    refuses it would make the prompt slower than in ComfyUI alone. Rows need no such check, so any gain over the partner
    alone is enough.
    """
    whole_seconds = _expect_sampling_seconds(state, plan, here)
    steps = max(1, plan.steps)
    forwards = max(1, count_rows(state, plan))
    slot_rates = [max(gpu.own_slot_rate for gpu in gpus), *(gpu.slot_rate for gpu in gpus)]

    def time_divided(seconds: float) -> float:
        return steps * division.forecast_step(seconds / steps / forwards, forwards, slowdowns, group_count, slot_rates)

    divided_seconds = time_divided(whole_seconds)
    if len(gpus) < group_count:
        gains = divided_seconds <= min(whole_seconds / MIN_SHARED_SPEEDUP, whole_seconds - MIN_SAVED_SECONDS)
        gains = gains and divided_seconds < (1 - 1e-9) * whole_seconds * min(slowdowns)
    else:
        min_seconds = whole_seconds if _has_timed_kernels(state, plan) else whole_seconds / division.MAX_KERNEL_SPEEDUP
        gains = is_worth_sharing(min_seconds * min(1.0, *slowdowns), time_divided(min_seconds))
    return Timing(here.seconds - whole_seconds + divided_seconds, setup_seconds=here.setup_seconds) if gains else None


def _has_timed_kernels(state: State, plan: Plan) -> bool:
    """Returns whether ComfyUI's expected time rests on a measurement with a plan's models."""
    has_correction = _find(state, HERE, name_models(plan.models), CORRECTION) is not None
    return has_correction or state.forecast.has_run_at(plan, HERE)


def _count_child_starts(state: State, plan: Plan, place: str, engine: Engine) -> int:
    gpu = state.household.find(place)
    if gpu is None or engine is not Engine.COMFYUI:
        return 0
    if gpu.accepts_guests:  # A guest starts after the child that computes its data on this PC.
        lacks_guest = not state.pool.find_worker(place).has_child
        job = state.find_job(plan, place)
        return int(lacks_guest) + int(bool(job and job.guest_inputs) and not state.pool.has_process_for(place))
    return int(not any(child.gpu == place and child.is_ready for child in state.pool.list_direct()))


def find_change(state: State, plan: Plan, place: str, engine: Engine) -> Change:
    """Returns what a place must load for a plan."""
    wanted = Loaded.of(plan)
    if place == HERE:
        return state.own_models.compare(wanted)
    if engine is not Engine.COMFYUI:
        return state.routing.loaded.get(place, Loaded()).compare(wanted)
    return (state.pool.find_loaded(place, state.epoch) if place in state.pool.direct_gpus else Loaded()).compare(wanted)


def list_promising(state: State, plan: Plan) -> list[str]:
    """Returns the GPUs whose uncorrected estimate beats ComfyUI's measurement, as when ComfyUI's GPU pages.

    It leaves out a GPU that would not get the prompt even if it were faster.
    """
    estimates = find_estimates(state, make_subject(state, plan))
    local_seconds = state.forecast.measure_total(plan, HERE) or 0.0
    limit = min(local_seconds / MIN_SPEEDUP, local_seconds - MIN_SAVED_SECONDS)
    takers = (gpu for gpu in state.household.others if state.has_worker(plan, gpu))
    uncertain = (gpu for gpu in takers if not state.forecast.is_certain(state.now, plan, gpu))
    return [gpu for gpu in uncertain if (_estimate_seconds(estimates, gpu) or local_seconds) < limit]

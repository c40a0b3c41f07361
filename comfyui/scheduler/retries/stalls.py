# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The rule for stalls, on every route and in every phase of a job.

Work is overdue when it has been silent for twice the forecast time to its next report. It has stalled when a grace
period has passed too, which grows with the cost of giving up. ComfyUI then computes the prompt if it can.
A stall alone ends no child, because a long step or a compilation looks the same. A child is ended if it is also
inactive, or if its next message exceeds a fixed limit.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping

from ...prompts.plan import Plan
from ..events import ChildStatus
from ..placement.routes import Cause
from ..queued import EVERY_GPU, Running
from ..reasons import Reason
from ..state import State
from ..timing.forecast import HERE
from ..timing.pace import Change, Pace
from ..workers.job import Job, Purpose
from ..workers.pool import Awaited, Child, GuestStart, Silence

UNTIMED_SECONDS = 600.0  # A fixed GPU gets this much more time for a phase that it has never been timed in.
INACTIVE_SECONDS = 60.0  # An overdue child hangs if it has used no CPU time, or sent no heartbeat, for so long.
MIN_CPU_SECONDS = 0.1  # A child counts as inactive until it has used this much further CPU time.
MAX_READING_SECONDS = 30.0  # A longer time between two readings of a child's status may be a sleep of this PC.
GUEST_START_SECONDS = 600.0  # A guest has this long to start ComfyUI and import all its packs.
LIMITS = {  # The seconds within which a child must send a message.
    Awaited.READINESS: 300.0,
    Awaited.IMPORT: 120.0,
    Awaited.ACCEPTANCE: 30.0,
    Awaited.PROGRESS: 1800.0,  # A worker reports nothing during a step of a video.
    Awaited.CANCELLATION: 120.0,  # A worker cannot cancel a job while it loads a model.
}
# A child that has used this share of a CPU during its limit is slowed by other programs, and gets that time again.
# A waiting child uses less, and one in an endless loop more.
MIN_STARVED_SHARE = 0.02
MAX_STARVED_SHARE = 0.5
MAX_EXTENSIONS = 3


class Grace(enum.Enum):
    """The seconds of each grace period. The last two also get the time that ComfyUI needs for the whole prompt."""

    AHEAD = 0.5  # The job has begun before its turn, and ComfyUI would have computed the prompt anyway.
    FASTER = 30.0  # The prompt has moved because that GPU is faster.
    FIXED = 45.0  # The user or a picked image has asked for that GPU, so ComfyUI's image would differ.


def describe(gpu: str) -> str:
    return Reason.STALLED(gpu=gpu)


def find_limit(state: State, plan: Plan, gpu: str, pace: Pace, grace: Grace) -> float:
    """Returns the seconds of silence after which work has stalled."""
    gap = state.forecast.report_seconds(plan, gpu, pace)
    if grace is Grace.AHEAD:
        return 2 * gap + grace.value
    gap = max(gap, pace.max_step_seconds, pace.longest_pause)  # The forecast may be that of a much smaller size.
    seconds = 2 * gap + grace.value + _find_local_seconds(state, plan)
    if grace is Grace.FIXED and not state.forecast.is_phase_timed(plan, gpu, pace):
        seconds += UNTIMED_SECONDS
    return seconds


def _find_local_seconds(state: State, plan: Plan) -> float:
    """The running prompt's route has a time for ComfyUI even if nothing is measured yet."""
    running = state.running
    here = running.route.times.get(HERE) if running and running.item.plan.key == plan.key else None
    return here.seconds + here.setup_seconds if here else state.forecast.seconds(plan, HERE)


def has_stalled(state: State, job: Job, grace: Grace = Grace.AHEAD) -> bool:
    if grace is Grace.AHEAD and job.has_unknown_work and job.pace.done and job.pace.is_between_samplers:
        grace = Grace.FASTER  # A pack's node may be silent, and its time may depend on the image.
    return state.now - job.pace.last_report > find_limit(state, job.plan, job.gpu, job.pace, grace)


def should_stop_waiting(state: State, running: Running, gpu: str, job: Job | None) -> bool:
    """Returns whether the running prompt gives up the GPU of its route or of Run on. job is None until it has one."""
    if not can_fall_back(running) or job is not None and job.is_done:
        return False
    if job is not None and gpu in _list_stalled_guest_starts(state):  # A job reports while it waits for its guest.
        return True
    grace = _choose_grace(running)
    if job is not None and (job.pace.done or grace is Grace.FIXED):
        return has_stalled(state, job, grace)
    if job is None and gpu in list_stalled_gpus(state):  # Its child has yet to start, or to end an earlier job.
        return True
    timing = running.route.times.get(gpu)
    setup_seconds = timing.setup_seconds + timing.copy_seconds if timing else 0.0
    began = running.shared_sampler.began if running.shared_sampler else running.began
    limit = find_limit(state, running.item.plan, gpu, job.pace if job else Pace(began, Change.FILES), grace)
    # A job also reports while its files are copied, which is no progress for a prompt that has moved for speed.
    return state.now - max(began, job.pace.last_advance if job else 0.0) > limit + 2 * setup_seconds


def can_fall_back(running: Running) -> bool:
    """Returns False if ComfyUI lacks a file or the memory, and for Check with my workflow."""
    return not running.route.is_required and not running.route.is_needed and running.item.run_on != EVERY_GPU


def _choose_grace(running: Running) -> Grace:
    return Grace.FASTER if running.route.cause is Cause.SPEED and not running.item.run_on else Grace.FIXED


def stop_stalled_split_model(state: State) -> None:
    """Ends the requests of a split model on one silent agent, so that the prompt restarts in ComfyUI."""
    if (running := state.running) is not None and (gpu := find_stalled_agent(state)):
        running.gpu_loss = running.gpu_loss or describe(gpu)


def find_stalled_agent(state: State) -> str:
    """Returns the GPU whose split model has stalled, or ""."""
    running = state.running
    if running is None or not running.gpu or running.pace.is_between_samplers:
        return ""
    limit = find_limit(state, running.item.plan, running.gpu, running.pace, _choose_grace(running))
    return running.gpu if can_fall_back(running) and state.now - running.pace.last_report > limit else ""


def list_stalled_gpus(state: State) -> list[str]:
    """Returns the GPUs for which no prompt would wait any longer."""
    held = (child.job for child in state.pool.children.values() if child.job)
    awaited = (job for job in held if job.purpose.is_for_prompt or job.purpose is Purpose.ROWS and job.is_done)
    with_job = [job.gpu for job in awaited if has_stalled(state, job, Grace.FIXED)]
    return with_job + _list_stalled_starts(state) + _list_stalled_guest_starts(state)


def _list_stalled_starts(state: State) -> list[str]:
    """A start has no forecast, so only a lack of CPU time counts."""
    pool = state.pool
    starting = (child for child in pool.children.values() if not child.is_ready and child.gpu in pool.direct_gpus)
    return [child.gpu for child in starting if child.silence and _has_start_stalled(child.silence)]


def _list_stalled_guest_starts(state: State) -> list[str]:
    starts = state.pool.guest_starts.items()
    return [gpu for gpu, start in starts if gpu in state.pool.guest_gpus and _has_start_stalled(start.silence)]


def _has_start_stalled(silence: Silence) -> bool:
    return silence.inactive_seconds >= Grace.FIXED.value


def measure_guest_starts(state: State, heartbeats: Mapping[str, int]) -> None:
    """Records a reading of Tick.starting_guests. A starting guest sends heartbeats only while it uses CPU time."""
    earlier = state.pool.guest_starts
    state.pool.guest_starts = {}
    for gpu, count in heartbeats.items():
        start = earlier.get(gpu) or GuestStart(Silence(Awaited.READINESS, state.now))
        _advance(state.now, start.silence)
        if count != start.heartbeats:
            start.heartbeats = count
            start.silence.inactive_seconds = 0.0
        state.pool.guest_starts[gpu] = start


def list_late_guests(state: State) -> list[str]:
    """Returns the GPUs whose starting guests must be ended."""
    return [gpu for gpu, start in state.pool.guest_starts.items() if start.silence.seconds > GUEST_START_SECONDS]


def _advance(now: float, silence: Silence) -> None:
    seconds = min(now - silence.read_at, MAX_READING_SECONDS)
    silence.read_at = now
    silence.seconds += seconds
    silence.inactive_seconds += seconds


def measure_silence(now: float, child: Child, status: ChildStatus) -> None:
    """Records a reading of a child's status. The CPU time of a guest is not known, so its heartbeats count instead."""
    previous = child.status
    child.status = status
    if (silence := child.silence) is None:
        return
    _advance(now, silence)
    cpu_seconds = (status.cpu_seconds or 0.0) - (previous.cpu_seconds or 0.0)  # It is negative after a compiler's end.
    silence.cpu_seconds += cpu_seconds
    silence.inactive_cpu_seconds += cpu_seconds
    if child.is_ready and child.job is not None and child.job.is_guest:
        is_active = status.guest_messages is None or status.guest_messages != previous.guest_messages
    else:
        is_excused = status.awaits_comfyui or status.cpu_seconds is None
        is_active = is_excused or abs(silence.inactive_cpu_seconds) >= MIN_CPU_SECONDS
    if is_active:
        silence.inactive_seconds = 0.0
        silence.inactive_cpu_seconds = 0.0
    if _is_over_limit(silence) and silence.extensions < MAX_EXTENSIONS:
        if MIN_STARVED_SHARE <= silence.cpu_seconds / silence.seconds <= MAX_STARVED_SHARE:
            child.silence = Silence(silence.awaited, now, extensions=silence.extensions + 1)


def is_hanging(state: State, child: Child) -> bool:
    """Returns whether a child must be ended."""
    if (silence := child.silence) is None:
        return False
    if child.job is not None and silence.inactive_seconds >= INACTIVE_SECONDS and has_stalled(state, child.job):
        return True
    return _is_over_limit(silence) and not (child.job and _may_be_in_long_step(state, child.job))


def _is_over_limit(silence: Silence) -> bool:
    return silence.seconds > LIMITS[silence.awaited]


def _may_be_in_long_step(state: State, job: Job) -> bool:
    """A worker notices a cancellation only after its present step, load or compilation."""
    if not job.is_done or state.now - job.pace.last_report > LIMITS[Awaited.PROGRESS]:
        return False
    has_compilers = not job.is_guest or (gpu := state.household.find(job.gpu)) is not None and gpu.allows_all_nodes
    may_compile = has_compilers and not state.forecast.is_phase_timed(job.plan, job.gpu, job.pace)
    return may_compile or not has_stalled(state, job, Grace.FIXED)

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Measures the samplings of a comparison without the time for loading and compiling."""

from __future__ import annotations

import collections
import contextlib
import functools
import logging
import time
from typing import Any

import comfy.model_management
from comfy.patcher_extension import WrappersMP

from ..cluster.endpoint import state as endpoint_state
from ..split_model.forwards import replicas
from ..split_model.sampling import hook_conditions
from . import CATEGORY
from . import state as nodes_state

log = logging.getLogger("distorch")

WRAPPER = "distorch_timer"
NOISE_AT, SIGMAS_AT, CALLBACK_AT = 0, 3, 5  # among the arguments of ComfyUI's outer_sample
PARALLEL_WARM_UP_STEPS = 3  # the first step and one pair
EXPECTED_IMAGES = 100  # the times are those of a long session, in which loading a replica pays
POLL_SECONDS = 0.5
REPLICA_SECONDS = 600.0  # the longest wait for replicas to load


class SamplingTimes:
    """The measured times that wait for a comparison's report."""

    def __init__(self) -> None:
        self._seconds: dict[str, float] = collections.defaultdict(float)  # by a timer's key

    def add(self, key: str, seconds: float) -> None:
        self._seconds[key] += seconds

    def take_seconds(self, key: str) -> float:
        """Returns the time of all samplings under a key, or 0 if there were none, and forgets it."""
        return self._seconds.pop(key, 0.0)


class TimeSampling:
    DESCRIPTION = 'Times the samplings of a MODEL. The command "Compare with the exact image" adds it.'
    CATEGORY, FUNCTION, RETURN_TYPES = CATEGORY, "attach", ("MODEL",)
    DEV_ONLY, DISTORCH_LOOKAHEAD = True, False
    INPUT_IS_LIST = True  # otherwise a list of images in `after` would repeat the sampling

    @classmethod
    def INPUT_TYPES(cls) -> dict[str, Any]:
        required: dict[str, Any] = {"model": ("MODEL",), "key": ("STRING", {}), "parallel_steps": ("BOOLEAN", {})}
        return {"required": required, "optional": {"after": ("IMAGE",)}}

    def attach(self, model: list[Any], key: list[str], parallel_steps: list[bool], after: Any = None) -> tuple[Any]:
        timed = model[0].clone()
        wrapper = functools.partial(_sample_timed, key[0], parallel_steps[0])
        # Outermost, so that the warm-up is a run of its own for the cluster and for step caches.
        others = timed.wrappers.get(WrappersMP.OUTER_SAMPLE, {})
        timed.wrappers[WrappersMP.OUTER_SAMPLE] = {WRAPPER: [wrapper], **others}
        return (timed,)


class _WarmedUp(Exception):
    """Ends the sampling of a warm-up."""


def _sample_timed(key: str, is_parallel: bool, executor: Any, /, *args: Any, **kwargs: Any) -> Any:
    steps = PARALLEL_WARM_UP_STEPS if is_parallel else 1
    _warm_up(steps, executor, args, kwargs)
    per_step = len(args[NOISE_AT]) * (1 if getattr(executor.class_obj, "cfg", 1) == 1 else 2)  # forwards
    in_flight = per_step * (2 if is_parallel else 1)
    if in_flight > 1 and _load_replicas(in_flight, EXPECTED_IMAGES * per_step * len(args[SIGMAS_AT])):
        _warm_up(steps, executor, args, kwargs)
    result = executor(*args, **kwargs)
    if image := endpoint_state.cluster.last_image:
        nodes_state.sampling_times.add(key, image.seconds)
    return result


def _warm_up(steps: int, executor: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    """Runs the first steps of a sampling on copies of the conditions and options, which a sampling changes."""

    def stop(step: int, *_: Any) -> None:
        if step + 1 >= steps:
            raise _WarmedUp

    guider = executor.class_obj
    conds, options = guider.conds, guider.model_options
    restore_keyframes = hook_conditions.save_keyframes(conds.values())
    guider.conds = {name: [c.copy() for c in listed] for name, listed in conds.items()}
    guider.model_options = _copy_containers(options)
    try:
        with contextlib.suppress(_WarmedUp):
            executor(*args[:CALLBACK_AT], stop, *args[CALLBACK_AT + 1 :], **kwargs)
    finally:
        guider.conds, guider.model_options = conds, options
        restore_keyframes()


def _copy_containers(value: Any) -> Any:
    if type(value) is dict:
        return {key: _copy_containers(inner) for key, inner in value.items()}
    return list(value) if type(value) is list else value


def _load_replicas(in_flight: int, forwards: int) -> bool:
    """Waits for the replicas that the coordinator gives such work. Returns whether there are several."""
    targets, deadline = replicas.last_sampling_targets(), time.monotonic() + REPLICA_SECONDS
    while time.monotonic() < deadline:
        for target in targets:
            replicas.demand(target, in_flight, forwards, any_class=False, interval=0)
        time.sleep(POLL_SECONDS)
        comfy.model_management.throw_exception_if_processing_interrupted()
        listed = [r for target in targets for r in replicas.list_replicas(target, refresh=True)]
        if all(r.is_ready for r in listed):
            return len(listed) > len(targets)
    log.warning("distorch: a replica is still loading, so the comparison's time is measured without it")
    return False

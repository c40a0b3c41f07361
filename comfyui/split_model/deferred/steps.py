# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Keeps both model calls of a pair of parallel steps in flight. The result equals that of two calls in sequence.

ComfyUI's guider first runs for each call until it reaches calc_cond_batch, which lists the batches. Masks are applied
before that point. Guidance functions come after it, so they run only in the real pass: once for each call, in order.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterator
from typing import Any

import comfy.samplers
import torch
from comfy.patcher_extension import WrappersMP

from ...comfy_internals import boundary
from ...comfy_internals.host import easycache, provenance
from ...comfy_internals.host.provenance import is_comfyui_code
from ...errors import shown
from .. import refuse
from ..sampling import batching, forms, known_code
from ..sampling.step_pairs import PAIR, Point
from . import batches
from .batches import Options

log = logging.getLogger("distorch")

KEY = "distorch_parallel_steps"  # of its wrappers
GUIDER_METHODS = ("__call__", "outer_predict_noise", "predict_noise")


class _Listed(Exception):
    """Ends a guider's call once its batch is known."""


class Evaluator:
    """Evaluates the model calls of one sampling."""

    def __init__(self, denoiser: Any, options: Options, calls: int):
        """denoiser is the model that ComfyUI gives a sampler function. calls is the number of its coming calls."""
        self._denoiser, self._calls_left = denoiser, calls
        self._model = denoiser.inner_model.inner_model
        state = forms.of(self._model)
        run = batches.find_run(state) if state else None
        self._state, self._run = state, run
        self._obstacle = _find_obstacle(state, denoiser, options) if state and run else "a local MODEL"
        notice = f"parallel steps run in sequence because of {self._obstacle}: they change the image and save no time"
        if run is None:
            log.warning("distorch: %s", notice)
            return
        run.outcome.has_parallel_steps = True
        if self._obstacle:
            run.notify([notice])
        else:
            run.routing.steps_at_once = PAIR

    @shown
    def evaluate(self, points: list[Point], extra_args: dict[str, Any]) -> list[torch.Tensor]:
        """Returns the denoised latent of each point."""
        if self._run and not self._obstacle:
            self._run.expect(1, self._calls_left)  # from the first step, during which a replica can load
        self._calls_left -= len(points)
        queue = None
        if self._state and not self._obstacle and len(points) > 1:
            conds = list(self._denoiser.inner_model.conds.values())
            queue = batches.begin(self._state, self._model, conds, extra_args["model_options"])
        if queue is None:
            return [self._denoiser(*point, **extra_args) for point in points]
        try:
            return self._overlap(queue, points, extra_args)
        finally:
            queue.cancel()

    def _overlap(self, queue: batches.Queue, points: list[Point], extra_args: dict[str, Any]) -> list[torch.Tensor]:
        def list_batch(calc: Callable, *args: Any) -> None:
            queue.add(*args)
            raise _Listed

        def denoise(point: Point, wrapper: Callable) -> Any:
            with _wrapping_first_batch(extra_args["model_options"], wrapper):
                return self._denoiser(*point, **extra_args)

        for point in points:
            with contextlib.suppress(_Listed):
                denoise(point, list_batch)
        return [denoise(point, queue.compute) for point in points]


@contextlib.contextmanager
def _wrapping_first_batch(options: Options, wrapper: Callable) -> Iterator[None]:
    """Gives the next call of calc_cond_batch an outermost wrapper. Further calls, such as PAG's, pass through."""
    unused = [wrapper]

    def wrap(calc: Callable, *args: Any) -> Any:
        return unused.pop()(calc, *args) if unused else calc(*args)

    wrappers = options["transformer_options"]["wrappers"]
    inner = wrappers[WrappersMP.CALC_COND_BATCH]
    wrappers[WrappersMP.CALC_COND_BATCH] = {KEY: [wrap], **inner}
    try:
        yield
    finally:
        wrappers[WrappersMP.CALC_COND_BATCH] = inner


def _find_obstacle(state: forms.Forms, denoiser: Any, options: Options) -> str:
    """Names the part of a workflow whose result an overlap could change, or returns ""."""
    guider = denoiser.inner_model
    conditions = [condition for listed in guider.conds.values() for condition in listed or []]
    hooks = [hook for condition in conditions for hook in refuse.list_hooks(condition)]
    if not boundary.is_on(boundary.Feature.SPLIT_STEPS):
        return known_code.UNKNOWN_SAMPLING
    if easycache.KEY in options["transformer_options"]:
        return "EasyCache or LazyCache"
    if "context_handler" in options:
        return "context windows"
    if any(len(hook.hook_keyframe.keyframes) > 1 for hook in hooks):
        return "hook keyframes"  # they count the changes of the noise level
    for function in _list_rehearsed_code(denoiser, options):
        if not is_comfyui_code(function):
            return provenance.describe_unknown(function)
    model = guider.inner_model
    if found := known_code.find_in_calls([getattr(model, "scale_latent_inpaint", None)], [model, model.model_sampling]):
        return found
    unknown = known_code.find_in_step(model, [conditions], options)
    if batches.begin(state, model, [conditions], options) is None:
        return unknown or "a wrapper around the model"
    is_patched = state.is_modified or batching.has_patches(options) or not all(map(refuse.is_weight_hook, hooks))
    if state.is_recording and (is_patched or unknown) and _may_use_patches(guider, options):
        return f"{unknown or 'a model patch'} together with a guidance function"
    return ""


def _list_rehearsed_code(denoiser: Any, options: Options) -> list[Any]:
    """Returns the functions between the sampler and calc_cond_batch."""
    guider = denoiser.inner_model
    places = [(denoiser, "__call__")]
    places += [(guider, name) for name in GUIDER_METHODS]
    places += [(comfy.samplers, name) for name in ("sampling_function", "calc_cond_batch", "_calc_cond_batch_outer")]
    found = [getattr(owner, name, None) for owner, name in places]
    found += [options.get("denoise_mask_function"), options.get("sampler_calc_cond_batch_function")]
    keyed = options["transformer_options"]["wrappers"].get("predict_noise") or {}
    return [*filter(None, found), *(wrapper for listed in keyed.values() for wrapper in listed)]


def _may_use_patches(guider: Any, options: Options) -> bool:
    """Returns whether guidance may call the model again or read a patch's state, as SAG does.

    In an overlap, the patch would have seen the next step by then.
    """
    functions = [*options.get("sampler_pre_cfg_function", ()), *options.get("sampler_post_cfg_function", ())]
    functions += filter(None, (options.get("sampler_cfg_function"), options.get("sampler_calc_cond_batch_function")))
    has_second_model = getattr(guider, "uncond_inner", None) is not None
    return has_second_model or any(
        not is_comfyui_code(f) or "calc_cond_batch" in f.__code__.co_names for f in functions
    )

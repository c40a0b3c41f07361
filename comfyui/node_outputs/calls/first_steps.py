# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Records the first two steps of a sampling. Later steps amplify rounding, so only these compare unequal GPUs."""

from __future__ import annotations

import contextlib
import functools
import logging
from collections.abc import Callable, Iterator
from typing import Any, TypedDict

import torch
from comfy.patcher_extension import WrappersMP

from ...comfy_internals.host import provenance, values
from ...comfy_internals.host.call_cache import Call
from . import keys, model_setup, results

log = logging.getLogger("distorch")

REPORT_COUNT = 3  # A sampler reports a step before it updates the latent, so the third report has two updates.
# This factor changes enough bits of a latent in 16 bits that each later operation rounds differently.
DISTURBANCE = 1 + 2**-10

OnForward = Callable[[Any, list[Any], dict[str, Any]], None]  # It gets a MODEL, its conditions and its options.
Run = Callable[[Call], Any]  # It computes a call, and returns its value.


class Forward(TypedDict):
    """The first call of calc_cond_batch in a sampling. Guidance has not amplified its rounding yet."""

    x: torch.Tensor
    sigma: torch.Tensor
    denoised: list[torch.Tensor]  # One for each list of conditions.
    shapes: list[list[int]]  # Of the latents that are packed into x.
    model: str  # See model_setup.digest_data.
    conditions: str  # A digest.
    other_cause: str  # It names code that could explain a difference, or is empty.


class FirstSteps(TypedDict):
    arguments: dict[str, list[torch.Tensor]]  # See results.read_rounded.
    tensors: list[torch.Tensor]  # The noisy latent of each report, and its denoised latent in the VAE's scale.
    disturbed: list[torch.Tensor]  # The same after a disturbance of the sampling's inputs. Only try_twice sets it.
    forward: Forward | None


class _Recorded(Exception):
    """It ends a sampling after its first steps."""


def record(call: Call, is_complete: bool, on_forward: OnForward, run: Run = Call.run) -> tuple[Any, FirstSteps]:
    """Runs a whole sampling of the user's. Returns its value and its first steps, which an error leaves incomplete.

    A spot check needs only the first forward.
    """
    steps: FirstSteps = {"arguments": {}, "tensors": [], "disturbed": [], "forward": None}
    if is_complete:
        with _ignoring_errors():
            steps["arguments"] = results.read_rounded(call)
            call = _follow(call, steps["tensors"], ends_early=False, on_kept=None)
    with _keeping_forward(call, steps, on_forward):
        return run(call), steps


def select_rows(forward: Forward, conditions: int, images: int) -> Forward:
    """Returns a forward with only its first lists of conditions, and only its first images."""
    denoised = [each[:images] for each in forward["denoised"][:conditions]]
    return {**forward, "x": forward["x"][:images], "sigma": forward["sigma"][:images], "denoised": denoised}


def try_twice(call: Call, on_kept: Callable[[], None] | None) -> tuple[Any, FirstSteps]:
    """Runs only the first steps, and then again with disturbed inputs. Returns the input latent as the value.

    on_kept is called after each report of the first run.
    """
    arguments = results.read_rounded(call)
    steps: FirstSteps = {"arguments": arguments, "tensors": [], "disturbed": [], "forward": None}
    generators = results.read_generators()
    with _keeping_forward(call, steps, None):
        for factor, tensors, notify in ((1.0, steps["tensors"], on_kept), (DISTURBANCE, steps["disturbed"], None)):
            for name, module in results.list_generators().items():
                module.set_rng_state(generators[name])
            with contextlib.suppress(_Recorded):
                _follow(_scale_inputs(call, factor), tensors, ends_early=True, on_kept=notify).run()
    return keys.bind(call).arguments["latent_image"], steps


def _find_sampling_function(call: Call) -> Any:
    sampler = keys.bind(call).arguments["sampler"]
    return getattr(sampler, "sampler_function", None) or getattr(type(sampler), "sample", sampler)


@contextlib.contextmanager
def _keeping_forward(call: Call, steps: FirstSteps, on_forward: OnForward | None) -> Iterator[None]:
    """Its wrapper changes no argument and no result."""
    pending = [functools.partial(_copy_forward, call, steps, on_forward)]

    def compute(executor: Any, *args: Any, **kwargs: Any) -> Any:
        copy = pending.pop() if pending else None
        outputs = executor(*args, **kwargs)
        if copy is not None:
            with _ignoring_errors():
                copy(args, outputs)
        return outputs

    with contextlib.ExitStack() as stack:
        stack.callback(pending.clear)  # A clone of the model keeps the wrapper.
        with _ignoring_errors():
            stack.enter_context(model_setup.wrapping(call.args[0].model_patcher, {WrappersMP.CALC_COND_BATCH: compute}))
        yield


def _copy_forward(
    call: Call, steps: FirstSteps, on_forward: OnForward | None, arguments: tuple[Any, ...], outputs: list[Any]
) -> None:
    model, conds, x, sigma, options = arguments
    guider = call.args[0]
    patcher = guider.model_patcher
    if model is not patcher.model:
        return
    function = _find_sampling_function(call)
    cause = model_setup.find_patch(patcher, options)
    cause = cause or ("" if provenance.is_known(function) else provenance.describe_unknown(function))
    given = [each for listed in conds for each in listed or ()]
    if any(each.get(name) is not None for each in given for name in ("control", "gligen", "hooks")):
        cause = cause or "a ControlNet or a hook"
    if on_forward is not None:
        on_forward(patcher, conds, options)
    forward: Forward = {
        "x": x.to("cpu", copy=True),
        "sigma": sigma.to("cpu", copy=True),
        "denoised": [output.to("cpu", copy=True) for listed, output in zip(conds, outputs) if listed],
        "shapes": [list(part.shape) for part in keys.list_parts(keys.bind(call).arguments["latent_image"])],
        "model": model_setup.digest_data(patcher, sigma),
        "conditions": model_setup.digest_values(guider.original_conds),
        "other_cause": cause,
    }
    steps["forward"] = forward if values.is_data(forward) else None


def _scale_inputs(call: Call, factor: float) -> Call:
    bound = keys.bind(call)
    for name in ("noise", "latent_image"):
        bound.arguments[name] = bound.arguments[name] * factor
    bound.arguments["sigmas"] = bound.arguments["sigmas"].clone()  # A sampler such as uni_pc changes them in place.
    return call._replace(args=bound.args, kwargs=bound.kwargs)


def _follow(call: Call, tensors: list[torch.Tensor], ends_early: bool, on_kept: Callable[[], None] | None) -> Call:
    bound = keys.bind(call)
    callback = bound.arguments["callback"]
    count = 0

    def keep(*step: Any, **named: Any) -> Any:
        nonlocal count
        count += 1
        returned = callback and callback(*step, **named)
        if count <= REPORT_COUNT:
            with _ignoring_errors():
                parts = (*keys.list_parts(step[2]), *(results.convert_step(call, step) or keys.list_parts(step[1])))
                tensors.extend(part.to("cpu", copy=True) for part in parts)
            if on_kept is not None:
                on_kept()
        if count == REPORT_COUNT and ends_early:
            raise _Recorded
        return returned

    bound.arguments["callback"] = keep
    return call._replace(args=bound.args, kwargs=bound.kwargs)


@contextlib.contextmanager
def _ignoring_errors() -> Iterator[None]:
    """A pack's sampler or wrapper may pass other arguments than ComfyUI's do."""
    try:
        yield
    except Exception:
        log.debug("distorch: cannot record the first steps of a sampling", exc_info=True)

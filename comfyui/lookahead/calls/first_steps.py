# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Records the first two steps of a sampling. Later steps amplify rounding, so only these compare unequal GPUs."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterator
from typing import Any, TypedDict

import torch

from ...forwards.call_cache import Call
from . import keys, results

log = logging.getLogger("distorch")

REPORT_COUNT = 3  # A sampler reports a step before it updates the latent, so the third report has two updates.
# This factor changes enough bits of a latent in 16 bits that each later operation rounds differently.
DISTURBANCE = 1 + 2**-10


class FirstSteps(TypedDict):
    arguments: dict[str, list[torch.Tensor]]  # See results.read_rounded.
    tensors: list[torch.Tensor]  # The noisy latent of each report, and its denoised latent in the VAE's scale.
    disturbed: list[torch.Tensor]  # The same after a disturbance of the sampling's inputs. Only try_twice sets it.


class _Recorded(Exception):
    """It ends a sampling after its first steps."""


def record(call: Call) -> tuple[Any, FirstSteps]:
    """Runs a whole sampling of the user's. Returns its value and its first steps, which an error leaves incomplete."""
    steps: FirstSteps = {"arguments": {}, "tensors": [], "disturbed": []}
    with _ignoring_errors():
        steps["arguments"] = results.read_rounded(call)
        call = _follow(call, steps["tensors"], ends_early=False, on_kept=None)
    return call.run(), steps


def try_twice(call: Call, on_kept: Callable[[], None] | None) -> tuple[Any, FirstSteps]:
    """Runs only the first steps, and then again with disturbed inputs. Returns the input latent as the value.

    on_kept is called after each report of the first run.
    """
    steps: FirstSteps = {"arguments": results.read_rounded(call), "tensors": [], "disturbed": []}
    generators = results.read_generators()
    for factor, tensors, notify in ((1.0, steps["tensors"], on_kept), (DISTURBANCE, steps["disturbed"], None)):
        for name, module in results.list_generators().items():
            module.set_rng_state(generators[name])
        with contextlib.suppress(_Recorded):
            _follow(_scale_inputs(call, factor), tensors, ends_early=True, on_kept=notify).run()
    return keys.bind(call).arguments["latent_image"], steps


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

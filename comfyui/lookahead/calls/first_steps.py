# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Records the first two steps of a sampling. Later steps amplify rounding, so only these compare unequal GPUs."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import Any, TypedDict

import torch

from ...forwards.call_cache import Call
from . import keys, results

STEP_COUNT = 2
# This factor changes enough bits of a latent in 16 bits that each later operation rounds differently.
DISTURBANCE = 1 + 2**-10


class FirstSteps(TypedDict):
    arguments: dict[str, list[torch.Tensor]]  # See results.read_rounded.
    tensors: list[torch.Tensor]  # The denoised latent and the noisy one of each step.
    disturbed: list[torch.Tensor]  # The same after a disturbance of the sampling's inputs. Only try_twice sets it.


class _Recorded(Exception):
    """It ends a sampling after its first steps."""


def record(call: Call) -> tuple[Any, FirstSteps]:
    """Runs a whole sampling. Returns its value and its first steps."""
    steps: FirstSteps = {"arguments": results.read_rounded(call), "tensors": [], "disturbed": []}
    return _follow(call, steps["tensors"], ends_early=False).run(), steps


def try_twice(call: Call) -> tuple[Any, FirstSteps]:
    """Runs only the first steps, and then again with disturbed inputs. Returns the input latent as the value."""
    steps: FirstSteps = {"arguments": results.read_rounded(call), "tensors": [], "disturbed": []}
    generators = results.read_generators()
    for factor, tensors in ((1.0, steps["tensors"]), (DISTURBANCE, steps["disturbed"])):
        for name, module in results.list_generators().items():
            module.set_rng_state(generators[name])
        with contextlib.suppress(_Recorded):
            _follow(_scale_inputs(call, factor), tensors, ends_early=True).run()
    return keys.bind(call).arguments["latent_image"], steps


def _scale_inputs(call: Call, factor: float) -> Call:
    bound = keys.bind(call)
    for name in ("noise", "latent_image"):
        bound.arguments[name] = bound.arguments[name] * factor
    bound.arguments["sigmas"] = bound.arguments["sigmas"].clone()  # A sampler such as uni_pc changes them in place.
    return call._replace(args=bound.args, kwargs=bound.kwargs)


def _follow(call: Call, tensors: list[torch.Tensor], ends_early: bool) -> Call:
    count = 0

    def keep(step: Sequence[Any]) -> None:
        nonlocal count
        count += 1
        if count <= STEP_COUNT:
            latents = (latent for latent in step[1:3] if hasattr(latent, "is_nested"))
            tensors.extend(part.to("cpu", copy=True) for latent in latents for part in keys.list_parts(latent))
        if count == STEP_COUNT and ends_early:
            raise _Recorded

    return results.follow_steps(call, keep)

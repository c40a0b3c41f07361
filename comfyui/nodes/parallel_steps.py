# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The nodes of the step-parallel sampler. See docs/design/parallelism.md."""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable
from typing import Any

import comfy.samplers
import torch
from comfy.patcher_extension import WrappersMP

from ..comfy_internals.host import provenance
from ..split_model.deferred.steps import KEY, Evaluator
from ..split_model.sampling import step_pairs
from . import CATEGORY

# The deterministic single-step samplers that read only the model's result.
SAMPLERS = ("euler", "ddim", "heun", "heunpp2", "dpm_2", "exp_heun_2_x0")
NOISY_WORDS = {"ancestral", "sde", "ddpm", "lcm", "seeds", "sa"}  # in the names of stochastic samplers
EFFECT = (
    "Computes two steps at once on two PCs with the same kind of GPU, over any network. "
    "The image changes slightly, and is the same on one PC. It suits 8 steps or more."
)
ENABLED = ("BOOLEAN", {"default": True, "tooltip": "Turn it off for the exact image."})


class _ParallelFunction:
    """The step-parallel form of a sampler function."""

    def __init__(self, function: Callable):
        self._function, self.__name__ = function, function.__name__  # progress.py counts model calls by the name

    def __call__(
        self, model: Any, x: torch.Tensor, sigmas: Any, extra_args: Any, callback: Any, disable: Any, **options: Any
    ) -> Any:
        sample = functools.partial(self._function, **options)
        schedule = step_pairs.find_schedule(sample, model, x, sigmas)
        if schedule.has_pairs:
            evaluator = Evaluator(model, extra_args["model_options"], len(schedule.sigmas))
            model = step_pairs.Denoiser(model, step_pairs.Pairs(schedule, evaluator.evaluate).denoise)
        return sample(model, x, sigmas, extra_args=extra_args, callback=callback, disable=disable)


def list_samplers() -> list[str]:
    """Returns the supported samplers that this ComfyUI has."""
    return [name for name in SAMPLERS if name in comfy.samplers.SAMPLER_NAMES]


def make_parallel(sampler: Any) -> Any:
    """Returns the step-parallel form of a SAMPLER. It raises ValueError for an unsupported one."""
    function: Any = getattr(sampler, "sampler_function", None)
    if isinstance(function, _ParallelFunction):
        return sampler
    name = getattr(function, "__name__", type(sampler).__name__).removeprefix("sample_").removesuffix("_function")
    if not any(function is comfy.samplers.sampler_object(known).sampler_function for known in list_samplers()):
        raise _make_refusal(name.replace("unipc", "uni_pc"), _explain_unsupported(name))
    if not provenance.is_known(function):
        raise _make_refusal(name, "another pack has replaced it")
    if sampler.extra_options.get("s_churn"):
        raise _make_refusal(name, "its s_churn adds new noise in each step")
    parallel = copy.copy(sampler)
    parallel.sampler_function = _ParallelFunction(function)
    return parallel


def _explain_unsupported(name: str) -> str:
    if NOISY_WORDS.intersection(name.split("_")):
        return "it adds new noise in each step"
    if "cfg_pp" in name:
        return "it steps along the negative prompt's prediction"
    return "it is not one of ComfyUI's deterministic single-step samplers"


def _make_refusal(name: str, reason: str) -> ValueError:
    return ValueError(
        f"distorch cannot run the sampler {name} with parallel steps, because {reason}; "
        f"choose one of {', '.join(list_samplers())}, or turn parallel steps off"
    )


def _replace_sampler(executor: Any, noise: Any, latent_image: Any, sampler: Any, *args: Any, **kwargs: Any) -> Any:
    """The OUTER_SAMPLE wrapper. It refuses a sampler before the model is loaded."""
    return executor(noise, latent_image, make_parallel(sampler), *args, **kwargs)


class ParallelSteps:
    DESCRIPTION = f"Put it before a KSampler. {EFFECT} Samplers: {', '.join(SAMPLERS)}."
    CATEGORY, FUNCTION = CATEGORY, "patch"
    RETURN_TYPES = ("MODEL",)

    @classmethod
    def INPUT_TYPES(cls) -> dict[str, Any]:
        return {"required": {"model": ("MODEL",), "enabled": ENABLED}}

    def patch(self, model: Any, enabled: bool = True) -> tuple[Any]:
        if enabled:
            model = model.clone()
            model.add_wrapper_with_key(WrappersMP.OUTER_SAMPLE, KEY, _replace_sampler)
        return (model,)


class StepParallelSampler:
    DESCRIPTION = f"Replaces KSamplerSelect. {EFFECT}"
    CATEGORY, FUNCTION = CATEGORY, "select"
    RETURN_TYPES = ("SAMPLER",)

    @classmethod
    def INPUT_TYPES(cls) -> dict[str, Any]:
        return {"required": {"sampler_name": (list_samplers(),), "enabled": ENABLED}}

    def select(self, sampler_name: str, enabled: bool = True) -> tuple[Any]:
        sampler = comfy.samplers.sampler_object(sampler_name)
        return (make_parallel(sampler) if enabled else sampler,)

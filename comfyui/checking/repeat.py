# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Repeats a kept forward with ComfyUI's own inputs and a worker's model."""

from __future__ import annotations

import dataclasses
import types
from collections.abc import Callable
from typing import Any

import comfy.samplers
import torch
from comfy.patcher_extension import WrappersMP

from . import model_changes, verdict

NODE = "DistorchRepeatForward"  # exists only in a child
VISION_KEY = "clip_vision_output"  # of a condition. Its object has only tensors and numbers.


@dataclasses.dataclass
class Forward:
    """The first call of calc_cond_batch in a sampling. All fields are plain data."""

    arguments: dict[str, Any]  # of outer_sample, from which a model derives further conditioning
    conditions: dict[str, list[dict[str, Any]]]  # the guider's, before the model has processed them
    names: list[str | None]  # of the call's conditions; None for a skipped one
    x: torch.Tensor
    sigma: torch.Tensor
    denoised: list[torch.Tensor]  # ComfyUI's output for each named condition
    digest: str  # see model_changes.digest_data


class _VisionOutput(types.SimpleNamespace):
    """Stands for the output of ComfyUI's CLIP vision models."""

    def __getitem__(self, name: str) -> Any:
        return getattr(self, name)


def pack_condition(condition: dict[str, Any]) -> dict[str, Any]:
    """Returns a condition for Forward.conditions."""
    packed = {name: value for name, value in condition.items() if name != "uuid"}
    return {**packed, VISION_KEY: vars(packed[VISION_KEY])} if packed.get(VISION_KEY) is not None else packed


def _unpack_condition(packed: dict[str, Any]) -> dict[str, Any]:
    return {**packed, VISION_KEY: _VisionOutput(**packed[VISION_KEY])} if packed.get(VISION_KEY) else packed


class _Sampler:
    """A SAMPLER that computes only the kept forward."""

    def __init__(self, forward: Forward) -> None:
        self._forward = forward
        self.error: float | None = None
        self.other_cause = ""

    def replace_arguments(self, executor: Any, *args: Any, **kwargs: Any) -> Any:
        """The OUTER_SAMPLE wrapper. The guider would otherwise pack the kept latents and scale the kept mask again."""
        rest = dict(self._forward.arguments)
        noise, latent, sigmas, mask, seed = map(rest.pop, ("noise", "latent_image", "sigmas", "denoise_mask", "seed"))
        return executor(noise, latent, self, sigmas, mask, None, True, seed, **rest)

    def sample(
        self, guider: Any, sigmas: Any, extra_args: dict[str, Any], callback: Any, noise: Any, *args: Any
    ) -> Any:
        kept, options, patcher = self._forward, extra_args["model_options"], guider.model_patcher
        conditions = [guider.conds[name] if name else None for name in kept.names]
        outputs = comfy.samplers.calc_cond_batch(guider.inner_model, conditions, kept.x, kept.sigma, options)
        found = [output for name, output in zip(kept.names, outputs) if name]
        error = verdict.measure_parts(kept.x, kept.denoised, found, kept.arguments.get("latent_shapes") or ())
        is_same = model_changes.digest_data(patcher, kept.sigma) == kept.digest
        cause = (
            model_changes.find_patch(patcher, options)
            if is_same
            else "a LoRA or a model setting that changes between runs"
        )
        self.error = error
        self.other_cause = cause
        return noise


def repeat_forward(model: Any, kept: Forward) -> tuple[float | None, str]:
    """Returns the relative error of a MODEL, and its possible other cause."""
    guider, sampler = comfy.samplers.CFGGuider(model), _Sampler(kept)
    conditions = kept.conditions.items()
    guider.inner_set_conds({name: [[None, _unpack_condition(each)] for each in listed] for name, listed in conditions})
    with model_changes.wrapping(model, {WrappersMP.OUTER_SAMPLE: sampler.replace_arguments}):
        guider.sample(kept.arguments["noise"], kept.arguments["latent_image"], sampler, kept.arguments["sigmas"])
    return sampler.error, sampler.other_cause


def make_node(report: Callable[[float | None, str], None]) -> type:
    """Returns the class of NODE. report sends the relative error and its possible other cause to ComfyUI."""

    class RepeatForward:
        RETURN_TYPES, FUNCTION = (), "repeat"

        @classmethod
        def INPUT_TYPES(cls) -> dict[str, Any]:
            return {"required": {"model": ("MODEL",), "forward": ("*",)}}

        def repeat(self, model: Any, forward: dict[str, Any]) -> tuple[()]:
            report(*repeat_forward(model, Forward(**forward)))
            return ()

    return RepeatForward

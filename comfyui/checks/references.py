# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The forward that ComfyUI keeps for the video group's check, and the identities of models."""

from __future__ import annotations

import dataclasses
import types
from typing import Any, NamedTuple

import comfy.samplers
import torch
from comfy.patcher_extension import WrappersMP

from ..node_outputs.calls import model_setup
from ..prompts import graph
from ..scheduler.queued import Queued
from ..workers.planning import files
from . import verdict
from .rounding import Arithmetic

VISION_KEY = "clip_vision_output"  # of a condition. Its object has only tensors and numbers.


class ModelFile(NamedTuple):
    name: str
    revision: str


def identify_file(name: str) -> ModelFile:
    """Returns one of ComfyUI's model files, identified by its size and modification time."""
    stamps = files.stamp({"inputs": {"file": name}})
    return ModelFile(name, " ".join(sorted({f"{size}:{modified}" for size, modified, *_ in stamps.values()})))


@dataclasses.dataclass(frozen=True)
class Reference:
    """A forward that ComfyUI has computed."""

    setup: str  # a digest of the nodes that built its MODEL, and of its guidance values
    item: Queued
    link: graph.Link  # the output with that MODEL
    data: bytes = b""  # the payload of a Forward
    arithmetic: Arithmetic = dataclasses.field(default_factory=Arithmetic)  # ComfyUI's
    blocks: int = 1  # of its diffusion model


def list_model_links(item: Queued, sampler: str) -> list[graph.Link]:
    """Returns each MODEL before a sampler, because a guider or a pipe hides which one it uses."""
    outputs = ((node, item.plan.classes[node].outputs) for node in graph.ancestors(item.prompt, [sampler])[:-1])
    return [(node, socket) for node, kinds in outputs for socket, kind in enumerate(kinds) if kind == "MODEL"]


def describe_setup(item: Queued, sampler: str) -> str:
    """Returns Reference.setup."""
    guidance = [item.prompt[node]["inputs"].get("guidance") for node in graph.ancestors(item.prompt, [sampler])[:-1]]
    models = [item.plan.digests[node] for node, _ in list_model_links(item, sampler)]
    return graph.digest([item.prompt[sampler]["class_type"], models, guidance])


@dataclasses.dataclass
class Forward:
    """The first call of calc_cond_batch in a sampling. All fields are plain data."""

    arguments: dict[str, Any]  # of outer_sample, from which a model derives further conditioning
    conditions: dict[str, list[dict[str, Any]]]  # the guider's, before the model has processed them
    names: list[str | None]  # of the call's conditions; None for a skipped one
    x: torch.Tensor
    sigma: torch.Tensor
    denoised: list[torch.Tensor]  # ComfyUI's output for each named condition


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

    def replace_arguments(self, executor: Any, *args: Any, **kwargs: Any) -> Any:
        """The OUTER_SAMPLE wrapper. The guider would otherwise pack the kept latents and scale the kept mask again."""
        rest = dict(self._forward.arguments)
        noise, latent, sigmas, mask, seed = map(rest.pop, ("noise", "latent_image", "sigmas", "denoise_mask", "seed"))
        return executor(noise, latent, self, sigmas, mask, None, True, seed, **rest)

    def sample(
        self, guider: Any, sigmas: Any, extra_args: dict[str, Any], callback: Any, noise: Any, *args: Any
    ) -> Any:
        kept, options = self._forward, extra_args["model_options"]
        conditions = [guider.conds[name] if name else None for name in kept.names]
        outputs = comfy.samplers.calc_cond_batch(guider.inner_model, conditions, kept.x, kept.sigma, options)
        found = [output for name, output in zip(kept.names, outputs) if name]
        self.error = verdict.measure_parts(kept.x, kept.denoised, found, kept.arguments.get("latent_shapes") or ())
        return noise


def repeat_forward(model: Any, kept: Forward) -> float | None:
    """Returns the relative error of a MODEL."""
    guider, sampler = comfy.samplers.CFGGuider(model), _Sampler(kept)
    conditions = kept.conditions.items()
    guider.inner_set_conds({name: [[None, _unpack_condition(each)] for each in listed] for name, listed in conditions})
    with model_setup.wrapping(model, {WrappersMP.OUTER_SAMPLE: sampler.replace_arguments}):
        guider.sample(kept.arguments["noise"], kept.arguments["latent_image"], sampler, kept.arguments["sigmas"])
    return sampler.error

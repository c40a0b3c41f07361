# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Reads the random generators, the steps and the rounded arguments of a sampling."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import comfy.model_management
import torch

from ...comfy_internals.host.call_cache import Call
from . import keys

# ComfyUI computes a schedule on the GPU once it has loaded the model, and a GPU rounds exp differently from a CPU.
# Two kinds of CPU also differ in the last bits of noise, and of a resized latent.
MAX_ROUNDING = 16 * torch.finfo(torch.float32).eps  # relative to a sigma, or to the largest value of another tensor
DIFFERENCES = {"sigmas": "other sigmas", "noise": "other noise", "latent_image": "another latent"}

OnStep = Callable[[Sequence[Any]], None]  # It gets the arguments of a sampler's callback.


def list_generators() -> dict[str, Any]:
    """Returns the modules of PyTorch that have the global generators of the CPU and of ComfyUI's GPU."""
    kind = comfy.model_management.get_torch_device().type
    module = getattr(torch, kind, None)
    return {"cpu": torch, **({kind: module} if hasattr(module, "get_rng_state") else {})}


def read_generators() -> dict[str, torch.Tensor]:
    return {name: module.get_rng_state() for name, module in list_generators().items()}


def follow_steps(call: Call, on_step: OnStep) -> Call:
    """Returns a sampling that calls on_step after its own callback, if it has one."""
    arguments = keys.bind(call)
    callback = arguments.arguments["callback"]

    def call_both(*step: Any) -> Any:
        returned = callback(*step)
        on_step(step)
        return returned

    arguments.arguments["callback"] = callback and call_both
    return call._replace(args=arguments.args, kwargs=arguments.kwargs)


def read_rounded(call: Call) -> dict[str, list[torch.Tensor]]:
    """Returns the parts of a sampling's keys.ROUNDED_ARGUMENTS. A sampler such as uni_pc changes them in place."""
    given = keys.bind(call).arguments
    parts = {name: keys.list_parts(given[name]) for name in keys.ROUNDED_ARGUMENTS}
    return {name: [part.to("cpu", copy=True) for part in listed] for name, listed in parts.items()}


def convert_step(call: Call, step: Sequence[Any]) -> list[torch.Tensor]:
    """Computes a sampler's denoised_output as its node does after the call.

    It uses the state that is left in the model.
    """
    convert = getattr(call.args[0].model_patcher.model, "process_latent_out", None) if step else None
    if convert is None:
        return []
    return keys.list_parts(convert(step[1].cpu()))


def find_other_rounded(own: dict[str, list[torch.Tensor]], other: dict[str, list[torch.Tensor]]) -> str:
    """Returns the name of a difference between two processes' results of read_rounded, or ""."""
    for name, parts in own.items():
        if len(parts) != len(other[name]) or not all(is_close(name, *pair) for pair in zip(parts, other[name])):
            return DIFFERENCES[name]
    return ""


def is_close(name: str, own: torch.Tensor, other: torch.Tensor) -> bool:
    if own.shape != other.shape or torch.equal(own, other):
        return own.shape == other.shape
    scale = own.abs() if name == "sigmas" else own.abs().max()
    return bool(((own - other).abs() <= MAX_ROUNDING * scale).all() and scale.isfinite().all())


def check_finite(value: Any) -> None:
    """Raises ArithmeticError for a result with NaN or infinite values, as from a GPU that has only float16."""
    if isinstance(value, (dict, list, tuple)):
        for inner in value.values() if isinstance(value, dict) else value:
            check_finite(inner)
    elif getattr(value, "is_nested", False):
        check_finite(list(value.unbind()))
    elif isinstance(value, torch.Tensor) and value.is_floating_point() and value.numel():
        if not all(limit.isfinite() for limit in value.aminmax()):  # Unlike isfinite, it needs no memory.
            raise ArithmeticError("its result on that GPU is not finite")

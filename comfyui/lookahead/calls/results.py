# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The result of a model call, with its effects on the random generators and on a sampler's callback."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from typing import Any, TypedDict

import comfy.model_management
import torch

from ...forwards.call_cache import Call
from ...host import values
from . import keys, surroundings
from .description import NoKey

# ComfyUI computes a schedule on the GPU once it has loaded the model, and a GPU rounds exp differently from a CPU.
# Two kinds of CPU also differ in the last bits of noise, and of a resized latent.
MAX_ROUNDING = 16 * torch.finfo(torch.float32).eps  # relative to a sigma, or to the largest value of another tensor
DIFFERENCES = {"sigmas": "other sigmas", "noise": "other noise", "latent_image": "another latent"}
# These methods return objects of ComfyUI's classes. ComfyUI also accepts a tuple from a node.
VISION_METHOD = "ClipVisionModel.encode_image"
NODE_SUFFIX = ".execute"

OnStep = Callable[[Sequence[Any]], None]  # It gets the arguments of a sampler's callback.


class Result(TypedDict):
    """A call's value and side effects. It holds only the types that host/values.py can encode."""

    value: Any
    key: list[str]  # The fields whole and data of its keys.Key.
    surroundings: surroundings.Description
    generators: dict[str, list[torch.Tensor]]  # The states before and after the call, of those that it has used.
    rounded: dict[str, list[torch.Tensor]]  # The parts of keys.ROUNDED_ARGUMENTS.
    last_step: list[Any]  # The arguments of the callback's last call.
    denoised: list[torch.Tensor]  # See convert_step.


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


def read_rounded(call: Call, copy: bool = True) -> dict[str, list[torch.Tensor]]:
    """Returns the parts of a sampling's keys.ROUNDED_ARGUMENTS. A sampler such as uni_pc changes them in place."""
    given = keys.bind(call).arguments
    parts = {name: keys.list_parts(given[name]) for name in keys.ROUNDED_ARGUMENTS}
    return {name: [part.to("cpu", copy=copy) for part in listed] for name, listed in parts.items()}


def capture(call: Call, key: keys.Key, on_step: OnStep = lambda _: None) -> tuple[Any, Result]:
    """Runs a call. Returns its value, and the result from which another process can get that value."""
    last_step: list[Any] = []
    rounded = {}
    if call.method == keys.SAMPLING:
        rounded = read_rounded(call)

        def keep_step(step: Sequence[Any]) -> None:
            last_step[:] = step
            on_step(step)

        call = follow_steps(call, keep_step)
    before = read_generators()
    value = call.run()
    after = read_generators()
    used = {name: [before[name], after[name]] for name in before if not torch.equal(before[name], after[name])}
    return value, {
        "value": _pack(call, value),
        "key": [key.whole, key.data],
        "surroundings": key.surroundings,
        "generators": used,
        "rounded": rounded,
        "last_step": last_step,
        "denoised": convert_step(call, last_step),
    }


def find_obstacle(call_keys: keys.Keys, call: Call, result: Result) -> str:
    """Returns why another process may not skip a call that has ended, or "". It completes "because of"."""
    try:
        if call.method == keys.SAMPLING and call_keys.compute(call).whole != result["key"][0]:
            return "a patch that keeps state between samplings"
    except NoKey as error:
        return str(error)
    return "" if values.is_data(result) else "a result that is not plain data"


def convert_step(call: Call, step: Sequence[Any]) -> list[torch.Tensor]:
    """Computes a sampler's denoised_output as its node does after the call.

    It uses the state that is left in the model.
    """
    convert = getattr(call.args[0].model_patcher.model, "process_latent_out", None) if step else None
    if convert is None:
        return []
    return keys.list_parts(convert(step[1].cpu()))


def leaves_other_state(call: Call, result: Result) -> bool:
    """Returns whether a node would get another denoised_output, because only a sampling prepares the model for it."""
    converted = convert_step(call, result["last_step"])
    pairs = zip(converted, result["denoised"])
    return not all(torch.allclose(own, other, rtol=1e-5, atol=1e-6, equal_nan=True) for own, other in pairs)


def find_other_data(call: Call, result: Result) -> str:
    """Compares the inputs that a key does not cover. Returns their name if they differ, and otherwise ""."""
    is_sampling = call.method == keys.SAMPLING
    if is_sampling and (difference := find_other_rounded(read_rounded(call, copy=False), result["rounded"])):
        return difference
    states = read_generators() if result["generators"] else {}
    for name, (before, _) in result["generators"].items():
        if name not in states or not torch.equal(states[name], before):
            return "other random numbers"
    return ""


def find_other_rounded(own: dict[str, list[torch.Tensor]], other: dict[str, list[torch.Tensor]]) -> str:
    """Does the same for two processes' results of read_rounded."""
    for name, parts in own.items():
        if len(parts) != len(other[name]) or not all(is_close(name, *pair) for pair in zip(parts, other[name])):
            return DIFFERENCES[name]
    return ""


def is_close(name: str, own: torch.Tensor, other: torch.Tensor) -> bool:
    if own.shape != other.shape or torch.equal(own, other):
        return own.shape == other.shape
    scale = own.abs() if name == "sigmas" else own.abs().max()
    return bool(((own - other).abs() <= MAX_ROUNDING * scale).all() and scale.isfinite().all())


def apply(call: Call, result: Result) -> None:
    """Advances the random generators and calls the sampler's callback, as the skipped call would have done."""
    for name, (_, after) in result["generators"].items():
        list_generators()[name].set_rng_state(after)
    if result["last_step"] and (callback := keys.bind(call).arguments["callback"]):
        callback(*result["last_step"])


def _pack(call: Call, value: Any) -> Any:
    if call.method == VISION_METHOD:
        return dict(vars(value))
    is_plain_output = call.method.endswith(NODE_SUFFIX) and not (value.ui or value.expand or value.block_execution)
    return tuple(value.args) if is_plain_output else value


def unpack(call: Call, result: Result) -> Any:
    """Returns the call's value."""
    value = result["value"]
    if call.method == keys.SAMPLING and not all(isinstance(part, torch.Tensor) for part in keys.list_parts(value)):
        raise TypeError("a sampling's result is no latent")
    if call.method == VISION_METHOD:
        output = sys.modules["comfy.clip_vision"].Output()
        vars(output).update(value)
        return output
    return value

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Reads a diffusion model's structure: its blocks, their kinds, and what keeps its forward whole."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any

import torch

from ..comfy_internals.host import speed

MEMORY_STATE = ("_", "comfy_")  # ComfyUI's memory manager sets the attributes with these prefixes.


def list_blocks(model: torch.nn.Module) -> list[tuple[str, torch.nn.Module]]:
    """Returns each module of a top-level list once, with the name of that list."""
    lists = ((name, child) for name, child in model.named_children() if isinstance(child, torch.nn.ModuleList))
    return list({id(block): (name, block) for name, listed in lists for block in listed.children()}.values())


def describe_blocks(model: torch.nn.Module) -> tuple[Hashable, ...]:
    """Returns a value for each block. It is equal for the blocks of a list that run the same code."""
    return tuple((name, *map(_describe_module, block.modules())) for name, block in list_blocks(model))


def _describe_module(module: torch.nn.Module) -> tuple[Any, ...]:
    """Numbers do not count, because many blocks have their index."""
    attributes = vars(module)
    forward = attributes.get("forward")
    switches = tuple(
        (name, value)
        for name, value in (attributes.items() if module._modules else ())
        if (value is None or isinstance(value, bool)) and not name.startswith(MEMORY_STATE)
    )
    hook_count = len(module._forward_hooks) + len(module._forward_pre_hooks)
    code = getattr(forward, "__code__", type(forward))
    return type(module), code, hook_count, attributes.get("quant_format"), attributes.get("out_features"), switches


def is_linear(module: torch.nn.Module) -> bool:
    """ComfyUI's quantised layer has only the name of PyTorch's class."""
    return any(cls.__name__ == "Linear" for cls in type(module).__mro__)


def find_obstacle(model: torch.nn.Module, options: dict[str, Any]) -> str:
    """Returns a clause on why a model's forward must stay whole, or "". options are its transformer_options."""
    if not list_blocks(model):
        return "it has no list of blocks"
    for module in model.modules():
        attributes = vars(module)
        if attributes.get(speed.COMPILED_CALL) or speed.uncompiled(module) is not module:
            return "it is compiled"
        if attributes.get("quant_format") == "nvfp4" and getattr(module, "input_scale", None) is None:
            return "an NVFP4 layer takes its scale from all tokens"
        if type(module).__name__ == "ComfyAttention" and attributes.get("function") and speed.OVERRIDE not in options:
            return "its file selects an attention kernel"
    # Members could decide differently about a cache, and a repeated step would find it half filled.
    return "it keeps a cache between steps" if any("cache" in name for name in vars(model)) else ""

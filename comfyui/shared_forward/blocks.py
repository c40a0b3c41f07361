# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Reads a diffusion model's structure: its blocks, their kinds, and what keeps its forward whole."""

from __future__ import annotations

import ast
import functools
import inspect
import types
from collections.abc import Hashable, Iterable
from typing import Any

import torch

from ..comfy_internals.host import speed
from ..node_outputs.calls.model_state import list_modules

MEMORY_STATE = ("_", "comfy_")  # ComfyUI's memory manager sets the attributes with these prefixes.
MAX_METHODS = 1024  # Whose sources stay cached.


def list_blocks(model: torch.nn.Module) -> list[tuple[str, torch.nn.Module]]:
    """Returns each module of a top-level list once, with the name of that list."""
    lists = ((name, child) for name, child in model.named_children() if isinstance(child, torch.nn.ModuleList))
    return list({id(block): (name, block) for name, listed in lists for block in listed.children()}.values())


def describe_blocks(model: torch.nn.Module) -> tuple[Hashable, ...]:
    """Returns a value for each block. It is equal for the blocks of a list that run the same code."""
    return tuple((name, *map(_describe_module, list_modules(block))) for name, block in list_blocks(model))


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
    for module in (modules := list_modules(model)):
        attributes = vars(module)
        if attributes.get(speed.COMPILED_CALL) or speed.uncompiled(module) is not module:
            return "it is compiled"
        if type(module).__name__ == "ComfyAttention" and attributes.get("function") and speed.OVERRIDE not in options:
            return "its file selects an attention kernel"
    # Members could decide differently about a cache, and a repeated step would find it half filled.
    if _keeps_state(model) or any(_keeps_state(block) for _, block in list_blocks(model)):
        return "it keeps a cache between steps"
    return find_layer_obstacle(modules)


def find_layer_obstacle(layers: Iterable[torch.nn.Module]) -> str:
    """Is like find_obstacle, but its result depends on the GPU. One without NVFP4 products dequantises the weights."""
    for layer in layers:
        is_multiplied = vars(layer).get("quant_format") == "nvfp4" and not vars(layer).get("_full_precision_mm")
        if is_multiplied and getattr(layer, "input_scale", None) is None:
            return "an NVFP4 layer takes its scale from all tokens"
    return ""


def _keeps_state(module: torch.nn.Module) -> bool:
    """Returns whether a module's forward, or a method that it reaches, assigns to an attribute of that module."""
    owners = [vars(each) for each in (module, *type(module).__mro__) if each not in torch.nn.Module.__mro__]
    pending = ["forward"]
    reached = set(pending)
    while pending:
        name = pending.pop()
        for function in (getattr(owner[name], "__func__", owner[name]) for owner in owners if name in owner):
            if isinstance(function, types.FunctionType):
                assigns, names = _read_method(inspect.unwrap(function).__code__)
                if assigns:
                    return True
                pending += names - reached
                reached |= names
    return False


@functools.lru_cache(MAX_METHODS)
def _read_method(code: types.CodeType) -> tuple[bool, frozenset[str]]:
    """Returns whether a method assigns to an attribute of self or to its items, and the attributes that it names."""
    try:
        source = inspect.getsource(code)
        tree = ast.parse(f"if True:\n{source}" if source[0].isspace() else source)
    except (OSError, SyntaxError):  # Generated code has no source.
        return False, frozenset()
    accesses = [node for node in ast.walk(tree) if isinstance(node, ast.Attribute | ast.Subscript)]
    own = [node for node in accesses if _find_root(node) == "self"]
    names = frozenset(node.attr for node in own if isinstance(node, ast.Attribute))
    return any(not isinstance(node.ctx, ast.Load) for node in own), names


def _find_root(node: ast.expr) -> str:
    """Returns the variable at which a chain of attributes and items begins, or ""."""
    while isinstance(node, ast.Attribute | ast.Subscript):
        node = node.value
    return node.id if isinstance(node, ast.Name) else ""

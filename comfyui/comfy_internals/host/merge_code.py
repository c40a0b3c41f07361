# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds the code of other node packs that would take part in applying a patcher's weight patches.

A hand-written graph applies ComfyUI's formulas itself. A recorded graph runs this process's code, whoever wrote it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

import comfy.lora

from . import provenance

MERGE_METHODS = ("calculate_weight",)
BYPASS_METHODS = ("h", "g", "bypass_forward")
DORA_FUNCTION = "weight_decompose"
# The roles of the weights of ComfyUI's adapters, in order. Hand-written graphs lack each role that begins with !.
ADAPTER_WEIGHTS = {
    "lora": ("up", "down", "alpha", "!a convolution's LoRA (lora_mid)", "dora_scale", "reshape"),
    "loha": (
        *("hada_w1_a", "hada_w1_b", "alpha", "hada_w2_a", "hada_w2_b"),
        *("!a convolution's LoHa (hada_t1)", "!a convolution's LoHa (hada_t2)", "dora_scale"),
    ),
    "lokr": (
        *("lokr_w1", "lokr_w2", "alpha", "lokr_w1_a", "lokr_w1_b", "lokr_w2_a", "lokr_w2_b"),
        *("!a convolution's LoKr (lokr_t2)", "dora_scale"),
    ),
}

NamedCode = tuple[str, Any]


def is_foreign(code: Any) -> bool:
    """Returns whether a class or a function comes from neither ComfyUI's package, PyTorch nor distorch."""
    return provenance.is_foreign(code, is_method=True)


def find_foreign(patcher: Any, bypass_hooks: Iterable[Any] = ()) -> dict[str, Any]:
    """Returns other packs' classes and functions by their names. It is empty for a patcher without weight patches."""
    groups = (patcher.patches, *patcher.hook_patches.values())
    patches = [patch for group in groups for listed in group.values() for patch in listed]
    adapters = [patch[1] for patch in patches if not isinstance(patch[1], (tuple, list))]
    hooks = list(bypass_hooks)
    used = [
        *_list_methods(adapters, MERGE_METHODS),
        *_list_methods([hook.adapter for hook in hooks], BYPASS_METHODS),
        *_list_methods(hooks, tuple(vars(type(hooks[0]))) if hooks else ()),
        *(("function of a weight patch", function) for function in {patch[4] for patch in patches}),
    ]
    if patches:
        used.append(("comfy.lora.calculate_weight", comfy.lora.calculate_weight))
    used += [helper for _, code in used for helper in _list_helpers(code)]
    is_dora_used = any(map(_has_magnitudes, adapters))
    return {name: code for name, code in used if is_foreign(code) and (is_dora_used or name != DORA_FUNCTION)}


def _has_magnitudes(adapter: Any) -> bool:
    """Returns whether one of ComfyUI's adapters is a DoRA."""
    parts = zip(ADAPTER_WEIGHTS.get(getattr(adapter, "name", ""), ()), getattr(adapter, "weights", ()))
    return any(role == "dora_scale" and part is not None for role, part in parts)


def _list_methods(instances: list[Any], names: tuple[str, ...]) -> Iterator[NamedCode]:
    """Yields the instances' classes, and the methods that the classes or single instances have under these names."""
    for cls in dict.fromkeys(map(type, instances)):
        yield f"class {cls.__name__}", cls
        yield from ((f"{cls.__name__}.{name}", getattr(cls, name, None)) for name in names)
    for instance in instances:
        own = getattr(instance, "__dict__", {})
        yield from ((f"{name} of one {type(instance).__name__}", own[name]) for name in names if name in own)


def _list_helpers(code: Any) -> Iterator[NamedCode]:
    """Yields the global variables that one of ComfyUI's functions names."""
    for function in () if is_foreign(code) else provenance.unwrap(code):
        if hasattr(function, "__code__"):
            names = provenance.list_names(function.__code__)
            yield from ((name, function.__globals__[name]) for name in names if name in function.__globals__)

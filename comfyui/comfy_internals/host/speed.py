# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Recognises nodes that only choose how the model's forward is computed.

An attention kernel, torch.compile or fp16 accumulation changes speed and rounding, but
not the formula. Quantised attention and the compute dtype choose the cluster's (precision.py).
Choices that the cluster does not apply are accepted and reported in one line. Recognition is by
allowlist. A function is never judged by its output, because sparse attention equals dense
attention on a small sample.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable
from typing import Any

import torch

OVERRIDE = "optimized_attention_override"  # ComfyUI's key in transformer_options
IGNORED = "distorch_ignored"  # this pack's key there: names of the choices that a MODEL has accepted
DTYPE = "distorch_dtype"  # this pack's key there: the compute dtype that a node has chosen, as a spec names it
COMPILE = "torch.compile"
SAGE = "SageAttention"
FLASH = "FlashAttention"
KITCHEN = "Comfy Kitchen attention"
CHUNKED = "chunked feed-forward"
QUANTISED_ATTENTION = (SAGE, KITCHEN)
DTYPE_NAMES = {torch.float32: "f32", torch.bfloat16: "bf16", torch.float16: "f16"}
PORTABLE_DTYPES = ("f32", "bf16")  # not every node computes in f16, so a workflow's node does not force it

# Dense attention functions of comfy.ldm.modules.attention.
COMFY_KERNELS = {
    "attention_basic": "basic attention",
    "attention_comfy_kitchen_int8": KITCHEN,
    "attention_flash": FLASH,
    "attention_pytorch": "PyTorch attention",
    "attention_sage": SAGE,
    "attention3_sage": SAGE,
    "attention_split": "split attention",
    "attention_sub_quad": "sub-quadratic attention",
    "attention_xformers": "xFormers attention",
}
# Dense attention functions of KJNodes, by __qualname__.
KJNODES_KERNELS = {
    "get_sage_func.<locals>.attention_sage": SAGE,
    "get_flash_func.<locals>.attention_flash": FLASH,
}
# Methods that KJNodes puts in place of a layer's forward and that compute the same formula, by __qualname__.
KJNODES_FORWARDS = {
    "ltx2_sageattn_forward": SAGE,
    "wan_sageattn_forward": SAGE,
    "wan_i2v_cross_sageattn_forward": SAGE,
    "wan_t2v_cross_sageattn_forward": SAGE,
    "LTXVffnChunkPatch.__get__.<locals>.wrapped_forward": CHUNKED,
    "WanffnChunkPatch.__get__.<locals>.wrapped_forward": CHUNKED,
}
COMPILED_CALL = "_compiled_call_impl"  # set by Module.compile
COMPILE_MARKS = ("_is_torch_compile", "_torchdynamo")  # torch.compile sets such attributes without changing a module.
# Prefixes of the attributes that torch.compile and KJNodes' SageAttention set on a module.
MARKS = (*COMPILE_MARKS, COMPILED_CALL, "use_triton_kernels")


def _comfy_attention(name: str) -> Any:
    """Returns an attribute of ComfyUI's attention module, or None."""
    return getattr(sys.modules.get("comfy.ldm.modules.attention"), name, None)


def kernel_name(function: object) -> str | None:
    """Returns the name of a known dense attention function, or None for anything else."""
    if function is None:
        return None
    for attribute, name in COMFY_KERNELS.items():
        own = _comfy_attention(attribute)
        if function is own or function is getattr(own, "__wrapped__", None):
            return name
    return KJNODES_KERNELS.get(getattr(function, "__qualname__", ""))


def make_overrides(kernel: Any) -> tuple[Callable[..., Any], Callable[..., Any]]:
    """Returns the two forms of an attention override that does nothing but call a kernel."""

    def direct(_: Any, *args: Any, **kwargs: Any) -> Any:
        return kernel(*args, **kwargs)

    def unwrapped(_: Any, *args: Any, **kwargs: Any) -> Any:
        return kernel.__wrapped__(*args, **kwargs)

    return direct, unwrapped


def override_name(override: Any) -> str | None:
    """Returns the name of the dense kernel that an attention override calls. Returns None
    if the override calls another function, or if its bytecode does more than that call.
    """
    code = getattr(override, "__code__", None)
    forms = [(f.__code__.co_code, f.__code__.co_names) for f in make_overrides(None)]
    if code is None or (code.co_code, code.co_names) not in forms:
        return None
    return kernel_name(override.__closure__[0].cell_contents)


def uncompiled(value: Any) -> Any:
    """Returns the module or function that torch.compile wrapped, or the value itself."""
    while True:
        if isinstance(value, torch.nn.Module):
            inner = value._modules.get("_orig_mod")
        else:
            inner = getattr(value, "_torchdynamo_orig_callable", None)
        if inner is None or inner is value:
            return value
        value = inner


def object_patch_name(model: torch.nn.Module, path: str, replacement: Any) -> str | None:
    """Returns the name of the speed option that an object patch is, or None if it may change
    the formula. path is the dotted name of the replaced attribute of model.
    """
    owner: Any = model
    *parents, attribute = path.split(".")
    for parent in parents:
        owner = getattr(owner, parent, None)
    inner = uncompiled(replacement)
    if inner is not replacement and inner == uncompiled(getattr(owner, attribute, None)):
        return COMPILE
    if attribute == "forward" and getattr(inner, "__self__", None) is owner:
        return KJNODES_FORWARDS.get(getattr(inner, "__qualname__", ""))
    return None


def node_attention(options: dict[str, Any]) -> str | None:
    """Returns the name of the attention kernel that a node has put into these transformer_options, or None."""
    return SAGE if SAGE in options.get(IGNORED, ()) else override_name(options.get(OVERRIDE))


def default_attention() -> str | None:
    """Returns the name of the attention kernel that a command-line switch has chosen, or None."""
    default = getattr(_comfy_attention("optimized_attention"), "__name__", "")
    return {"attention_sage": SAGE, "attention_flash": FLASH, "attention_comfy_kitchen_int8": KITCHEN}.get(default)


def choices(options: dict[str, Any], compiled: bool) -> list[str]:
    """Returns the speed options that a local MODEL would apply to a forward with these
    transformer_options, including the options that are set for the whole process.
    compiled is whether a node has compiled a module in place.
    """
    names = [
        override_name(options.get(OVERRIDE)) or default_attention(),
        *options.get(IGNORED, ()),
        f"compute dtype {options[DTYPE]}" if options.get(DTYPE) else None,
        COMPILE if compiled else None,
        "fp16 accumulation" if getattr(torch.backends.cuda.matmul, "allow_fp16_accumulation", False) else None,
    ]
    return [name for name in dict.fromkeys(names) if name]


def describe_ignored(names: list[str], numerics_class: str) -> str:
    """Returns the line that reports the speed options that a numerics class does not include, or "" if it has all."""
    applied = {f"compute dtype {part}" for part in re.split("[/+]", numerics_class)}
    if "+attention=" in numerics_class:
        applied.update(QUANTISED_ATTENTION)
    ignored = ", ".join(name for name in names if name not in applied)
    kernels = f" ({numerics_class})" if numerics_class else ""
    return ignored and f"the cluster uses its own kernels{kernels} instead of {ignored}"


def describe_substitution(names: list[str], numerics_class: str) -> str:
    """Is like describe_ignored, but also names the cluster's kernel that stands for a quantised attention."""
    own = re.search(r"\+attention=([^+/]+)", numerics_class)
    replaced = next((name for name in names if name in QUANTISED_ATTENTION), "")
    if own is None or not replaced:
        return describe_ignored(names, numerics_class)
    return f"the cluster uses the attention kernel {own[1]} for this workflow's {replaced}"

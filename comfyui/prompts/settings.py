# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Translates a loader's settings and ComfyUI's flags into inputs of the pack's loader. It imports nothing of ComfyUI.

Each setting is applied, changes only the rounding, or only places memory. Any other keeps the loader in ComfyUI.
docs/guides/precision.md has the table.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

MODEL, ENCODER, VAE = "unet", "text_enc", "vae"  # the kinds of weights, as ComfyUI's flags end
DYNAMIC_VRAM = "dynamic_vram"  # is among the flags while ComfyUI uses dynamic VRAM
FP8_TYPES = ("fp8_e4m3fn", "fp8_e5m2")
FAST_FP8 = "fp8_e4m3fn_fast"
# The pack's name of each data type that a setting or a flag can choose. Agents compute nothing in float64.
DTYPES = {
    "fp16": "f16",
    "bf16": "bf16",
    "fp32": "f32",
    "fp64": "f32",
    "fp8_e4m3fn": "fp8_e4m3fn",
    "fp8_e5m2": "fp8_e5m2",
    FAST_FP8: "fp8_e4m3fn",
}
DTYPE_SETTINGS = frozenset(("weight_dtype", "compute_dtype"))
ATTENTION_SETTINGS = frozenset(("sage_attention", "attention_override"))
ROUNDING_SETTINGS = frozenset(("dequant_dtype", "patch_dtype", "patch_cublaslinear", "enable_fp16_accumulation"))
MEMORY_SUFFIXES = ("device", "virtual_vram_gb", "expert_mode_allocations")
MEMORY_SETTINGS = frozenset(("use_other_vram", "eject_models", "keep_loaded", "high_precision_loras"))
NEUTRAL_VALUES = (False, "", "default", "disabled", "none")
DENSE_ATTENTION = ("sdpa", "xformers", "flashattn")


class Unsupported(Exception):
    """Its text completes a sentence that begins with the loader."""


class _Choice(NamedTuple):
    dtype: str = ""  # a value of DTYPES, or "" for the default
    origin: str = ""  # the setting or flag, as the user wrote it


@dataclasses.dataclass
class Translation:
    inputs: dict[str, Any] = dataclasses.field(default_factory=dict)
    dropped: list[str] = dataclasses.field(default_factory=list)  # settings that change only the rounding
    fp8_origin: str = ""  # the setting or flag that stores the weights in fp8


def is_decided(name: str) -> bool:
    """Returns whether the effect of a loader's setting is known."""
    return name in DTYPE_SETTINGS | ATTENTION_SETTINGS | ROUNDING_SETTINGS or places_memory(name)


def places_memory(name: str) -> bool:
    return name in MEMORY_SETTINGS or name.endswith(MEMORY_SUFFIXES)


def translate(kinds: Collection[str], values: Mapping[str, Any], flags: Collection[str]) -> Translation:
    """Returns the inputs for a loader of some kinds of weights, or raises Unsupported.

    values has the loader's inputs other than its files. flags has the names of the true attributes of ComfyUI's args.
    """
    chosen = {name: value for name, value in values.items() if value not in NEUTRAL_VALUES and not places_memory(name)}
    for name, value in chosen.items():
        if not is_decided(name) or name in DTYPE_SETTINGS and value not in DTYPES:
            raise Unsupported(f"has the setting {name} {value}, which your other PCs cannot apply")
    result = Translation(dropped=[f"{name} {value}" for name, value in chosen.items() if _only_rounds(name, value)])
    is_checkpoint = len(kinds) > 1
    if MODEL in kinds:
        _translate_model(result, chosen, flags)
    if ENCODER in kinds and (stored := _read_flag(ENCODER, flags)).dtype not in ("", "f16"):  # f16 is the default
        _store(result, "clip_stored_as" if is_checkpoint else "stored_as", stored, flags)
    if VAE in kinds:
        own = _Choice() if is_checkpoint else _read_setting("weight_dtype", chosen)
        if dtype := own.dtype or _read_flag(VAE, flags).dtype or _read_forced_dtype(flags):
            result.inputs["vae_dtype" if is_checkpoint else "dtype"] = dtype
    return result


def _translate_model(result: Translation, chosen: Mapping[str, Any], flags: Collection[str]) -> None:
    stored = _read_setting("weight_dtype", chosen) if "weight_dtype" in chosen else _read_flag(MODEL, flags)
    is_fp8 = stored.dtype in FP8_TYPES
    dtype = _read_setting("compute_dtype", chosen).dtype or _read_forced_dtype(flags)
    dtype = dtype or ("" if is_fp8 else stored.dtype)
    if dtype:
        result.inputs["dtype"] = dtype
    # Arithmetic in 16 bits rounds as much as weights in 16 bits do, so those count only in float32.
    if is_fp8 or dtype == "f32" and stored.dtype not in ("", "f32"):
        _store(result, "stored_as", stored, flags)
    kernels = ["fp8=fastest"] if chosen.get("weight_dtype") == FAST_FP8 else []
    if any(name in ATTENTION_SETTINGS and not _only_rounds(name, value) for name, value in chosen.items()):
        kernels.append("attention=fastest")
    if kernels:
        result.inputs["kernels"] = ",".join(kernels)


def _store(result: Translation, name: str, stored: _Choice, flags: Collection[str]) -> None:
    result.inputs[name] = stored.dtype
    if stored.dtype in FP8_TYPES:
        result.fp8_origin = result.fp8_origin or stored.origin
        result.inputs["dynamic_vram"] = DYNAMIC_VRAM in flags


def _only_rounds(name: str, value: Any) -> bool:
    return name in ROUNDING_SETTINGS or name in ATTENTION_SETTINGS and value in DENSE_ATTENTION


def _read_setting(name: str, chosen: Mapping[str, Any]) -> _Choice:
    return _Choice(DTYPES[chosen[name]], f"{name} {chosen[name]}") if name in chosen else _Choice()


def _read_forced_dtype(flags: Collection[str]) -> str:
    return "f32" if "force_fp32" in flags else ""


def _read_flag(kind: str, flags: Collection[str]) -> _Choice:
    """Returns the choice of a flag such as --bf16-vae. ComfyUI takes one for each kind."""
    for flag in sorted(flags):
        dtype = flag.removesuffix(f"_{kind}")
        if dtype != flag and dtype.startswith(("fp", "bf")):
            origin = f"--{dtype}-{kind.replace('_', '-')}"
            if dtype not in DTYPES:
                raise Unsupported(f"follows the flag {origin}, which your other PCs cannot apply")
            return _Choice(DTYPES[dtype], origin)
    return _Choice()

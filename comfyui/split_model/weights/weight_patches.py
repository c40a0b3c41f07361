# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Functions on the weight patches of a ModelPatcher: tuples of strength, value, model strength, offset and function."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

import comfy.lora
import torch

from .. import recording

PLAIN_DTYPES = (torch.float32, torch.bfloat16, torch.float16)
# Their merge inverts a matrix, which workers do not do. ComfyUI computes the rotation, and it is an input.
LOCAL_ADAPTERS = ("oft", "boft")
RESHAPE = 5  # the index of the padded shape in a LoRA adapter's weights

Patch = tuple[Any, ...]
Bring = Callable[[dict[str, torch.Tensor]], dict[str, torch.Tensor]]


def map_tensors(value: Any, name: str, function: Callable[[str, torch.Tensor], Any]) -> Any:
    """Returns a copy of an adapter, tuple or list in which function has replaced each tensor. It gets unique names."""
    if isinstance(value, torch.Tensor):
        return function(name, value)
    if isinstance(value, (tuple, list)):
        kind = list if isinstance(value, list) else tuple
        return kind(map_tensors(v, f"{name}.part{i}", function) for i, v in enumerate(value))
    if isinstance(getattr(value, "weights", None), (tuple, list)) and getattr(value, "name", "") not in LOCAL_ADAPTERS:
        value = copy.copy(value)
        value.weights = map_tensors(value.weights, name, function)
    return value


def upload(values: dict[str, Any], bring: Bring, rename: Callable[[str], str] = str) -> dict[str, Any]:
    """Brings the real tensors in patch values together, and returns copies of the values that use their weights."""
    tensors: dict[str, torch.Tensor] = {}

    def collect(name: str, tensor: torch.Tensor) -> None:
        if not recording.is_remote(tensor):
            # ComfyUI moves bypass LoRAs to its GPU, where the file would keep them for as long as the deployment.
            tensors[rename(name)] = tensor.to("cpu", _upload_dtype(tensor.dtype))

    values = {key: _dequantise(values[key]) for key in sorted(values)}
    for key, value in values.items():
        map_tensors(value, key, collect)
    weights = bring(tensors) if tensors else {}
    return {key: map_tensors(value, key, lambda name, t: weights.get(rename(name), t)) for key, value in values.items()}


def calculate(key: str, merged: torch.Tensor, patches: list[Patch], **options: Any) -> torch.Tensor:
    """Applies patches to a float32 copy of a weight. options are those of ComfyUI's calculate_weight.

    As in ComfyUI, that function gets the patches together, because another pack's replacement may combine them.
    """
    pending: list[Patch] = []
    for strength, value, *rest in patches:
        if _is_widening(value):
            if pending:
                merged = comfy.lora.calculate_weight(pending, merged, key, **options)
                pending = []
            # ComfyUI would pad by copying the weight into real zeros.
            padding = [n for old, new in zip(merged.shape, value.weights[RESHAPE]) for n in (new - old, 0)]
            merged, value = torch.nn.functional.pad(merged, padding[::-1]), copy.copy(value)
            value.weights = (*value.weights[:RESHAPE], None)
        pending.append((strength, value, *rest))
    return comfy.lora.calculate_weight(pending, merged, key, **options)


def _is_widening(value: Any) -> bool:
    is_lora = getattr(value, "name", "") == "lora" and len(value.weights) > RESHAPE
    return is_lora and value.weights[RESHAPE] is not None


class _Identity:
    """Equals only a reference to the same object. Tensors compare element by element instead."""

    __slots__ = ("value",)

    def __init__(self, value: Any) -> None:
        self.value = value

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Identity) and other.value is self.value


def fingerprint(value: Any) -> Any:
    """Returns a value that is equal for patches with equal numbers and the same tensors. It reads no tensor."""
    if isinstance(value, (tuple, list)):
        return tuple(map(fingerprint, value))
    if value is None or isinstance(value, (int, float, str)):
        return value
    if isinstance(getattr(value, "weights", None), (tuple, list)):
        return type(value), fingerprint(value.weights)
    return _Identity(value)


def fingerprint_all(patches: dict[str, list[Patch]]) -> dict[str, tuple[Any, ...]]:
    """Returns the fingerprints of a ModelPatcher's patches, by the keys of the patched weights."""
    return {key: fingerprint(listed) for key, listed in patches.items() if listed}


def keep_weight(weight: torch.Tensor, **_: Any) -> torch.Tensor:
    """Stands for the function of get_key_patches that dequantises a weight."""
    return weight


def _dequantise(value: Any) -> Any:
    """Returns a patch value in which the weights of local models are plain tensors. Those values are lists."""
    if not isinstance(value, list):
        return value
    (weight, convert), *patches = value
    if not recording.is_remote(weight) and type(weight) not in (torch.Tensor, torch.nn.Parameter):
        plain = convert(weight.to("cpu", torch.float32, copy=True), inplace=True)
        if type(plain) is not torch.Tensor:
            raise recording.Refused(f"a merge with local weights of the class {type(weight).__name__}")
        weight, convert = plain.to(_upload_dtype(weight.dtype)), keep_weight
    return [(weight, convert), *((p[0], _dequantise(p[1]), *p[2:]) for p in patches)]


def _upload_dtype(dtype: torch.dtype) -> torch.dtype:
    """Returns the dtype in which a patch's tensor is uploaded. bfloat16 holds every fp8 value exactly."""
    if dtype in PLAIN_DTYPES or not dtype.is_floating_point:
        return dtype
    return torch.bfloat16 if dtype.itemsize == 1 else torch.float32

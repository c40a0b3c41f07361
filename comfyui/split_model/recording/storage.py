# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Rounds weights as ComfyUI does when a setting or a flag stores them in another data type.

ComfyUI's loader builds the model in that type, so its own code decides which weights are rounded. The rounding is an
operation of the recorded graph. A hand-written graph cannot apply it.
"""

from __future__ import annotations

import dataclasses
import json
import struct
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import folder_paths
import torch

from ... import wire
from ...errors import ClusterError
from .api import redeclare
from .graph import Weight
from .headers import CHECKPOINT_PREFIX, QUANTISATION_METADATA, File
from .tensors import Remote, root_of

DTYPES = {
    "fp8_e4m3fn": torch.float8_e4m3fn,
    "fp8_e5m2": torch.float8_e5m2,
    "f16": torch.float16,
    "bf16": torch.bfloat16,
    "f32": torch.float32,
}
# The loaders' hidden inputs, which prompts/settings.py sets.
INPUTS: dict[str, Any] = {"stored_as": ("STRING", {}), "dynamic_vram": ("BOOLEAN", {})}
QUANTISATION_MARKS = (".comfy_quant", "scaled_fp8")  # the ends of names of tensors
MAX_UNROUNDED_BYTES = 16 << 10  # of a layer that ComfyUI's dynamic VRAM keeps in the dtype of its file
PATCH_OBSTACLE = (
    "ComfyUI stores these weights in fp8, and rounds them after a LoRA with random numbers of its own GPU; "
    "remove the fp8 setting or flag to compute this workflow on your other PCs"
)


@dataclasses.dataclass(frozen=True)
class Storage:
    """The data type in which ComfyUI stores the weights of one loader."""

    dtype: torch.dtype
    has_dynamic_vram: bool = False
    quantised: tuple[tuple[str, str], ...] = ()  # the file's id and the prefix of each model that has scales

    @property
    def is_fp8(self) -> bool:
        return self.dtype.itemsize == 1

    def changes_model(self, file: File) -> bool:
        """Returns whether a file's diffusion model has a weight of another data type."""
        tensors = file.header["tensors"]
        own = [t for t in tensors if t["name"].startswith(CHECKPOINT_PREFIX)] or tensors
        return any(t["dtype"] != wire.FILE_NAMES[self.dtype] for t in own)

    def rounds_layer(self, module: torch.nn.Module, weights: Sequence[torch.Tensor]) -> bool:
        """Returns whether ComfyUI rounds a module's own weights to fp8, given that it has built the module in fp8."""
        if isinstance(module, torch.nn.Linear) and any(map(self._is_of_quantised_model, weights)):
            return False  # such a model's linear layers keep their scales, or the dtype of the computation
        is_small = sum(t.numel() * t.element_size() for t in weights) <= MAX_UNROUNDED_BYTES
        return not (self.has_dynamic_vram and is_small and hasattr(module, "comfy_cast_weights"))

    def round(self, weight: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
        """Returns the rounded values in dtype. Agents compute them once if they can read the weight in that dtype."""
        if torch.promote_types(weight.dtype, dtype) == dtype:  # a narrower dtype would round twice
            weight = redeclare(weight, dtype)
        return weight.to(self.dtype).to(dtype)

    def _is_of_quantised_model(self, weight: torch.Tensor) -> bool:
        source = root_of(weight).source if type(weight) is Remote else None
        if type(source) is not Weight:
            return False
        return any(source.file == file and source.name.startswith(prefix) for file, prefix in self.quantised)


def read(inputs: Mapping[str, Any], files: Iterable[File], name: str = "stored_as") -> Storage | None:
    """Returns the Storage that an input of a loader chooses, or None for the default."""
    if not (choice := inputs.get(name)):
        return None
    if choice not in DTYPES:
        raise ClusterError(f"{name} {choice!r} is unknown; use one of {', '.join(DTYPES)}", "bad_request")
    quantised = tuple((file.id, prefix) for file in files for prefix in _list_quantised_models(file))
    return Storage(DTYPES[choice], bool(inputs.get("dynamic_vram")), quantised)


def _list_quantised_models(file: File) -> set[str]:
    """Returns the prefixes of a file's models that have scales. Agents hide these, so it reads ComfyUI's own copy."""
    folder, _, name = file.partition("/")
    path = folder_paths.get_full_path(folder, name) if name.lower().endswith((".safetensors", ".sft")) else None
    if path is None:
        return set()
    with open(path, "rb") as local:
        (size,) = struct.unpack("<Q", local.read(8))
        header = json.loads(local.read(size))
    marks = [name for name in header if name.endswith(QUANTISATION_MARKS)]
    if QUANTISATION_METADATA in (header.get("__metadata__") or {}):
        marks.append(CHECKPOINT_PREFIX)
    if not any(name.startswith(CHECKPOINT_PREFIX) for name in header):
        return {""} if marks else set()
    return {".".join(mark.split(".")[:2]) + "." for mark in marks}  # such as text_encoders.t5xxl.

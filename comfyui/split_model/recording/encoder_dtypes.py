# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Chooses the dtypes in which agents read the weights of a quantised text encoder.

ComfyUI builds an encoder in the dtype of its last norm, which quantised files often keep in float32.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch

from ... import wire
from .api import redeclare
from .graph import Weight
from .headers import File
from .tensors import Remote, root_of

FP8_DTYPES = ("F8_E4M3", "F8_E5M2")


def declare(encoder: torch.nn.Module, files: Sequence[File], dtype: torch.dtype | None) -> None:
    """Declares the matrices of GGUF and quantised files in dtype. None chooses one by the stored type of each."""
    stored = {(f.id, t["name"]): t["dtype"] for f in files if _is_quantised(f) for t in f.header["tensors"]}
    declared: dict[int, tuple[torch.Tensor, torch.nn.Parameter]] = {}  # by the old weight's id, for tied weights
    for module in encoder.modules() if stored else ():
        weight = getattr(module, "weight", None)
        if type(weight) is not Remote or weight.dim() < 2 or not getattr(module, "comfy_cast_weights", False):
            continue
        source = root_of(weight).source
        if type(source) is Weight and (kind := stored.get((source.file, source.name))):
            chosen = dtype or _choose_dtype(module, weight.dtype, kind)
            if chosen != weight.dtype:
                parameter = torch.nn.Parameter(redeclare(weight, chosen), requires_grad=False)
                module.weight = declared.setdefault(id(weight), (weight, parameter))[1]


def has_fp8(files: Sequence[File]) -> bool:
    return any(t["dtype"] in FP8_DTYPES for file in files for t in file.header["tensors"])


def _choose_dtype(module: torch.nn.Module, built: torch.dtype, stored: str) -> torch.dtype:
    if stored in FP8_DTYPES:
        # The plan keeps it in fp8. Each use dequantises it directly to float32, which is bit-identical to ComfyUI.
        # An embedding keeps its dtype, because few rows are read.
        return torch.float32 if isinstance(module, torch.nn.Linear) else built
    return wire.DTYPES.get(stored, torch.float16) if built == torch.float32 else built


def _is_quantised(file: File) -> bool:
    return file.header.get("format") == "gguf" or any(t["dtype"] not in wire.DTYPES for t in file.header["tensors"])

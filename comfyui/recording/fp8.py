# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Has agents dequantise a text encoder's fp8 weights directly to float32, as ComfyUI does.

A quantised weight is usually declared in 16 bits. An encoder would then convert it a second time in every call.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch

from .api import redeclare
from .graph import Weight
from .headers import File
from .tensors import Remote, root_of

FP8_DTYPES = ("F8_E4M3", "F8_E5M2")


def declare_in_float32(encoder: torch.nn.Module, files: Sequence[File]) -> None:
    """Declares the fp8 weights of linear layers as float32. An embedding keeps its dtype, because few rows are read."""
    names = find_tensors(files)
    for module in encoder.modules():
        if not isinstance(module, torch.nn.Linear) or not getattr(module, "comfy_cast_weights", False):
            continue
        weight: torch.Tensor = module.weight
        source = root_of(weight).source if type(weight) is Remote else None
        if type(source) is Weight and (source.file, source.name) in names:
            module.weight = torch.nn.Parameter(redeclare(weight, torch.float32), requires_grad=False)


def find_tensors(files: Sequence[File]) -> set[tuple[str, str]]:
    """Returns the file's id and the name of each fp8 tensor."""
    return {(file.id, t["name"]) for file in files for t in file.header["tensors"] if t["dtype"] in FP8_DTYPES}

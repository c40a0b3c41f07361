# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Chooses a model's dtype as ComfyUI would on the GPUs that may compute it.

Workers emulate the dtypes that their GPU lacks, so a model still works if its plan moves to another GPU.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

import torch

from ...cluster.endpoint import exclusion

HALVES = {"f16": torch.float16, "bf16": torch.bfloat16}

Gpu = frozenset[torch.dtype]  # the 16-bit dtypes that a GPU computes natively


def find_gpus(nodes: Sequence[dict[str, Any]], wanted: dict[str, Any]) -> list[Gpu]:
    """Returns the GPUs that may compute a deployment. nodes are those of GET /v1/nodes, and wanted is its spec."""
    excludes = wanted.get("excludes", ())
    devices = [
        (node.get("name", ""), device)
        for node in nodes
        for device in node.get("devices") or []
        if not device.get("lost") and not exclusion.is_excluded(excludes, node.get("name", ""), device.get("name", ""))
    ]
    names = _find_computing_devices(wanted.get("allocation", ""))
    named = [d for node, d in devices if names & {d.get("name"), f"{node.lower()}/{d.get('name')}"}]
    return [
        frozenset(dtype for name, dtype in HALVES.items() if name not in device.get("emulated_dtypes", ()))
        for device in named or [d for _, d in devices]
        if device["kind"] != "cpu"
    ]


def _find_computing_devices(allocation: str) -> set[str]:
    """Returns an allocation string's compute device, or else the GPUs of its entries. The coordinator checks it."""
    entries, _, rest = "".join(allocation.lower().split()).partition("#")
    if compute := rest.partition(";")[0]:
        names = [compute]
    elif entries.startswith("virtual_vram="):  # only donors follow
        names = []
    else:
        names = [name for entry in entries.split(";") if not (name := entry.partition(",")[0]).endswith("cpu")]
    return {re.sub(r"(cuda|xpu)$", r"\1:0", name) for name in names}


def choose_for_vae(gpus: Sequence[Gpu], supported: Sequence[torch.dtype]) -> torch.dtype:
    """Returns the first supported dtype that all GPUs have, or else the first that one has, or else float32."""
    native = [dtype for dtype in supported if any(dtype in gpu for gpu in gpus)]
    common = [dtype for dtype in native if all(dtype in gpu for gpu in gpus)]
    return (common or native or [torch.float32])[0]


def choose_for_diffusion(
    gpus: Sequence[Gpu], supported: Sequence[torch.dtype], stored: torch.dtype | None
) -> torch.dtype:
    """Returns the dtype of a diffusion model's weights. stored is the file's, which is preferred.

    Unlike a VAE's, they keep 16 bits on GPUs that emulate them, to save memory. CPUs are too slow in float16.
    """
    if not gpus:
        return torch.bfloat16 if stored == torch.bfloat16 and stored in supported else torch.float32
    halves = [dtype for dtype in supported if dtype in HALVES.values()]
    native = [dtype for dtype in halves if any(dtype in gpu for gpu in gpus)]
    if stored is not None and stored in (native or halves):
        return stored
    return choose_for_vae(gpus, native) if native or not halves else halves[0]


def choose_manual_cast(gpus: Sequence[Gpu], weights: torch.dtype) -> torch.dtype | None:
    """Returns the dtype to which a diffusion model converts its weights for each use, or None."""
    lacks_float16 = gpus and not any(torch.float16 in gpu for gpu in gpus)
    return torch.float32 if weights == torch.float16 and lacks_float16 else None

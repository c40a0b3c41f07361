# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""LoRAs that ComfyUI adds while the model runs ("Load LoRA (Bypass)").

It replaces the forward of each layer by one that adds the adapter's part. The same
adapter as a patch of the layer's weight gives the same sum, which the cluster computes.
"""

from __future__ import annotations

import copy

import torch

from . import lora

try:
    from comfy.weight_adapter.bypass import BypassForwardHook
except ImportError:  # ComfyUI of 2025 has no such loader
    BypassForwardHook = ()

KEY = "bypass_lora"  # under which ComfyUI's loader sets its injection
# Where an adapter keeps the magnitudes of a DoRA, which a layer's bypass does not read.
MAGNITUDES = {"lora": 4, "loha": 7, "lokr": 8}


def read(changes: dict, keys: dict) -> list[lora.LoRA] | None:
    """The LoRAs that these changes of the model are; None if one is something else.
    keys are ComfyUI's names of the weights to the checkpoint's.
    """
    by_strength: dict[float, dict] = {}
    for (part, attribute), value in changes.items():
        hook = getattr(value, "__self__", None)
        if attribute != "forward" or not isinstance(hook, BypassForwardHook):
            return None
        by_strength.setdefault(float(hook.multiplier), {})[f"{lora.PREFIX}{part}.weight"] = _patch(hook.adapter)
    return [lora.read(patches, keys, strength) for strength, patches in by_strength.items()]


def _patch(adapter):
    weights = getattr(adapter, "weights", None)
    if not isinstance(weights, (list, tuple)):
        return adapter  # refused by its name
    weights = [w.cpu() if torch.is_tensor(w) else w for w in weights]
    at = MAGNITUDES.get(getattr(adapter, "name", ""))
    if at is not None and at < len(weights):
        weights[at] = None
    patch = copy.copy(adapter)
    patch.weights = tuple(weights)
    return patch

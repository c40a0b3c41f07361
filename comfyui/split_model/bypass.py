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
# A hook sets this attribute, so that no fused kernel skips its layer's forward.
FORCE_FORWARD = "comfy_force_forward"
# Where an adapter keeps the magnitudes of a DoRA, which a layer's bypass does not read.
MAGNITUDES = {"lora": 4, "loha": 7, "lokr": 8}


def find_hooks(changes: dict) -> dict | None:
    """Returns the bypass hooks that made these changes of a model, by layer, or None if a change has another cause."""
    hooks = {part: getattr(value, "__self__", None) for (part, name), value in changes.items() if name == "forward"}
    is_explained = all(part in hooks and name in ("forward", FORCE_FORWARD) for part, name in changes)
    return hooks if is_explained and all(isinstance(hook, BypassForwardHook) for hook in hooks.values()) else None


def read(hooks: dict, keys: dict) -> list[lora.LoRA]:
    """Returns the LoRAs that the result of find_hooks adds. keys maps ComfyUI's names of weights to the checkpoint's."""
    by_strength: dict[float, dict] = {}
    for part, hook in hooks.items():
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

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Runs ComfyUI's EasyCache around the remote forward.

EasyCache is a wrapper of the kind diffusion_model that reads only a forward's input and
output. It runs in ComfyUI's process, and a step that it skips never reaches the cluster.
"""

from __future__ import annotations

import itertools
from typing import Any

import torch
from comfy.patcher_extension import WrappersMP

KEY = "easycache"  # under which the node registers its wrappers


def wrappers(options: dict[str, Any]) -> list[Any]:
    """Returns EasyCache's wrappers of the diffusion model in transformer_options."""
    return list(((options.get("wrappers") or {}).get(WrappersMP.DIFFUSION_MODEL) or {}).get(KEY) or [])


def runs_wrappers(model: torch.nn.Module) -> bool:
    """Returns whether ComfyUI's class of the model calls diffusion_model wrappers. Those of
    Stable Diffusion 3.5 and Mochi do not, so EasyCache skips no step of a local MODEL either.
    """
    forwards = (getattr(vars(cls).get("forward"), "__code__", None) for cls in type(model).__mro__)
    return any(code is not None and "DIFFUSION_MODEL" in code.co_names for code in forwards)


def can_overlap(conditions: list[dict[str, Any]]) -> bool:
    """Returns whether these conditions may be in flight together without changing EasyCache's
    decisions. That needs a call of its own for each condition, as a local MODEL would make,
    and one latent size, because EasyCache resets itself when the size changes.
    """
    if any(c.get("area") is not None for c in conditions):
        return False
    inputs = [c.get("model_conds") or {} for c in conditions]
    return not any(
        a.keys() == b.keys() and all(v.can_concat(b[k]) for k, v in a.items())
        for a, b in itertools.combinations(inputs, 2)
    )

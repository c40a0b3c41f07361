# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Compares a model's decision about a cache that changes its rounding, such as Qwen-Image 2.1's prefix cache.

The model uses that cache only if the GPU or the RAM has room for it. A child always has it, or its job fails. So
ComfyUI takes the child's result only if it has the RAM for that cache too. Its free GPU memory tells nothing, because
it may not have loaded the model.
"""

from __future__ import annotations

import types

import comfy.model_management

LABEL = "comfy.model_management:ensure_pin_budget()"  # Its value in a report is the size of one slot, in bytes.
FUNCTION = "select_prefix_cache"
SLOTS = 2  # A sampling has one for each condition.


def read_request(frame: types.FrameType) -> int:
    """Returns the bytes that a starting call of FUNCTION needs, or 0 if the workflow has turned that cache off."""
    size = frame.f_locals.get("cache_bytes")
    options = frame.f_locals.get("options")
    is_off = type(options) is dict and options.get("device") == "off"
    return size if type(size) is int and not is_off else 0


def has_ram(slot_bytes: int) -> bool:
    """Asks as the model does, which may evict ComfyUI's copies of idle weights."""
    ensure_budget = getattr(comfy.model_management, "ensure_pin_budget", None)
    return ensure_budget is None or bool(ensure_budget(SLOTS * slot_bytes, evict_active=False))

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Divides the RAM for copies of weights between ComfyUI and its children. ComfyUI's need comes first.

Dynamic VRAM copies each weight that it uses into pinned RAM of its own process, until little RAM is free. It reads a
weight without a copy from the file again. So a child works without copies, but each one that it keeps may evict one of
ComfyUI's.
"""

from __future__ import annotations

import math
import sys
from typing import Any

import comfy.model_management
import comfy.system_memory

from ...cluster.endpoint import state as endpoint_state

# ComfyUI evicts its copies and cached outputs to keep this share of the RAM free, within these bounds.
HEADROOM_SHARE = 0.1
MIN_HEADROOM_BYTES = 2 << 30
MAX_HEADROOM_BYTES = 10 << 30
MARGIN_BYTES = 1 << 30  # It is more than ComfyUI evicts beyond its headroom.
WINDOWS_PINNED_SHARE = 0.48  # Windows pins at most half of the RAM.
MODEL_MODULES = ("comfy.ldm.", "comfy.model_base")


def measure_own_copies() -> int:
    """Returns the bytes of this process's copies. Any thread may call it."""
    patchers = [patcher for patcher in comfy.model_management.loaded_models() if hasattr(patcher, "loaded_ram_size")]
    return sum({id(patcher.model): patcher.loaded_ram_size() for patcher in patchers}.values())


def measure_spare_ram(gpu_bytes: int = 0) -> int:
    """Returns the bytes that can be taken before ComfyUI evicts anything. They are negative if it is about to.

    gpu_bytes are about to be allocated on a GPU, and count against Windows' commit limit.
    """
    total_bytes = comfy.system_memory.virtual_memory_total()  # Both figures respect a container's limit.
    available_bytes = comfy.system_memory.virtual_memory_available()
    default_headroom = min(max(HEADROOM_SHARE * total_bytes, MIN_HEADROOM_BYTES), MAX_HEADROOM_BYTES)
    headroom = max(default_headroom, getattr(sys.modules.get("comfy.memory_management"), "RAM_CACHE_HEADROOM", 0))
    commit_bytes = endpoint_state.machine.estimate_free_commit()
    return int(min(available_bytes - headroom, commit_bytes - gpu_bytes) - MARGIN_BYTES)


def count_allowed_growth(file_bytes: int, has_new_files: bool, direct_children: int) -> int:
    """Returns by how many bytes a child's copies may grow during a job. If it is negative, they must shrink.

    It runs in ComfyUI's process, which will probably load the same files for the next prompts.
    """
    missing_bytes = max(0, file_bytes - measure_own_copies())
    spare_bytes = measure_spare_ram(file_bytes if has_new_files else 0) - missing_bytes
    pinned_bytes = getattr(comfy.model_management, "TOTAL_PINNED_MEMORY", 0)
    if sys.platform == "win32" and pinned_bytes > getattr(comfy.model_management, "MAX_PINNED_MEMORY", 0) > 0:
        # ComfyUI has yet to unpin the children's shares.
        pinnable_bytes = int(WINDOWS_PINNED_SHARE * comfy.system_memory.virtual_memory_total())
        spare_bytes = min(spare_bytes, pinnable_bytes - pinned_bytes)
    return spare_bytes // max(1, direct_children)


class CopyLimit:
    """Limits a child's copies. Only the thread that executes nodes uses it."""

    def __init__(self) -> None:
        self._max_bytes = math.inf
        self._free = getattr(comfy.model_management, "free_pins", None)
        self._ensure_budget: Any = getattr(comfy.model_management, "ensure_pin_budget", None)
        if self._free and self._ensure_budget:
            comfy.model_management.ensure_pin_budget = self._admit

    def set_growth(self, growth_bytes: int | None) -> None:
        """Call it before each job with the result of count_allowed_growth. None leaves only ComfyUI's own rule."""
        self._max_bytes = math.inf if growth_bytes is None else measure_own_copies() + growth_bytes
        if self._free and growth_bytes is not None and growth_bytes < 0:
            self._free(-growth_bytes)

    def _admit(self, size: int, *args: Any, **kwargs: Any) -> Any:
        """Returns whether a weight gets a copy. Only an offloaded weight evicts others, because each step reads it.

        A model's own code asks for the RAM of a cache, as Qwen-Image 2.1 does, and rounds differently without it. So
        only ComfyUI's rule applies to that request, and a refusal ends the job.
        """
        if str(sys._getframe(1).f_globals.get("__name__")).startswith(MODEL_MODULES):
            if not self._ensure_budget(size, *args, **kwargs):
                raise RuntimeError("that GPU's PC lacks the RAM for the model's cache, without which the image differs")
            return True
        excess_bytes = measure_own_copies() + size - self._max_bytes
        if excess_bytes > 0 and (kwargs.get("loaded") or not self._free or self._free(excess_bytes) < excess_bytes):
            return False
        return self._ensure_budget(size, *args, **kwargs)

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The memory that children take from ComfyUI's PC. Each has a context on ComfyUI's GPU, because a sampler computes there."""

from __future__ import annotations

import functools
import sys

import comfy.model_management
import psutil
import torch

from ..cluster import memory_size

CONTEXT_BYTES = 512 << 20  # an estimate of a GPU context with its kernels
WORKING_BYTES = 256 << 20  # that a job may allocate on the GPU without a model of its own
MODEL_WORKING_BYTES = 512 << 20  # more with such a model, beside twice the size of its files
DYNAMIC_HEADROOM_BYTES = 256 << 20  # that dynamic VRAM leaves unused without --reserve-vram
USUAL_RAM_BYTES = 1 << 30  # of a child, until one has reported its own
SPARE_RAM_BYTES = 1 << 30  # that must remain available beside a child


def count_gpu_bytes(own_model_bytes: int) -> int:
    """Returns how much GPU memory a job may allocate."""
    return WORKING_BYTES + (own_model_bytes and 2 * own_model_bytes + MODEL_WORKING_BYTES)


def limit_own_gpu_memory(limit_bytes: int) -> None:
    """Makes a child run out of memory before it takes more than ComfyUI has reserved."""
    device = comfy.model_management.get_torch_device()
    if device.type == "cuda":
        torch.cuda.set_per_process_memory_fraction(min(1.0, limit_bytes / comfy.model_management.get_total_memory(device)), device)


def measure_own_ram() -> int:
    return int(psutil.Process().memory_info().rss)


class Budget:
    """Decides whether another child fits, and keeps ComfyUI's models out of the children's GPU memory."""

    def __init__(self) -> None:
        self.child_ram_bytes = USUAL_RAM_BYTES
        self._reserved_bytes = self._headroom_bytes = 0

    @functools.cached_property
    def _has_gpu(self) -> bool:
        """ComfyUI-MultiGPU replaces this function by one that searches for modules in each call."""
        return bool(comfy.model_management.get_torch_device().type != "cpu")

    def reserve(self, starting: int, children: int, job_bytes: int) -> None:
        """Applies from ComfyUI's next load of a model. The context of a child that has started is no longer free memory."""
        if self._has_gpu:
            wanted = starting * CONTEXT_BYTES + children * job_bytes
            comfy.model_management.EXTRA_RESERVED_VRAM += wanted - self._reserved_bytes
            self._reserved_bytes = wanted
            headroom = children * (CONTEXT_BYTES + job_bytes)
            if headroom != self._headroom_bytes and has_dynamic_vram():
                self._headroom_bytes = headroom
                _set_dynamic_headroom(headroom)

    def find_shortage(self) -> str:
        """Returns why no further child can start now, or ""."""
        return self.find_ram_shortage() or _find_gpu_shortage()

    def find_ram_shortage(self) -> str:
        needed, available = self.child_ram_bytes + SPARE_RAM_BYTES, psutil.virtual_memory().available
        if available >= needed:
            return ""
        return f"the process that samples ahead needs {memory_size(needed)} of free RAM, and this PC has {memory_size(available)}"


def has_dynamic_vram() -> bool:
    return bool(getattr(sys.modules.get("comfy.memory_management"), "aimdo_enabled", False))


def _set_dynamic_headroom(extra_bytes: int) -> None:
    """Does what a larger --reserve-vram does. This limit counts only ComfyUI's own memory, and applies from its next allocation."""
    library = getattr(sys.modules.get("comfy_aimdo.control"), "lib", None)
    if set_headroom := getattr(library, "set_simple_vram_headroom", None):
        gibibytes = sys.modules["comfy.cli_args"].args.reserve_vram
        set_headroom((DYNAMIC_HEADROOM_BYTES if gibibytes is None else int(gibibytes * (1 << 30))) + extra_bytes)


def _find_gpu_shortage() -> str:
    """Dynamic VRAM fills the GPU with weights, and evicts them when another program needs the memory."""
    device = comfy.model_management.get_torch_device()
    if device.type == "cpu" or has_dynamic_vram():
        return ""
    free, cached = comfy.model_management.get_free_memory(device, torch_free_too=True)
    has_room = free - cached >= CONTEXT_BYTES + WORKING_BYTES  # another process cannot use PyTorch's cached blocks
    return "" if has_room else "this PC's GPU is too full to start the process that samples ahead"

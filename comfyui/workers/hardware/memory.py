# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The memory that children take from ComfyUI's PC."""

from __future__ import annotations

import sys
from collections.abc import Callable

import comfy.model_management
import comfy.system_memory
import psutil
import torch

from ...cluster.cluster import memory_size
from ...cluster.endpoint import state as endpoint_state
from ..running.execution_thread import ExecutionThread

CONTEXT_BYTES = 512 << 20  # A GPU context with its kernels takes about this much.
USUAL_RAM_BYTES = 1 << 30  # A child is assumed to need this much until one has reported its own need.
RESULT_RAM_SHARE = 1 / 8
SPARE_RAM_BYTES = 1 << 30  # This much must remain available beside a child.


def measure_own_ram() -> int:
    return int(psutil.Process().memory_info().rss)


def measure_own_gpu_memory() -> int:
    """Returns the bytes that this process holds on its GPU, without its context."""
    device = comfy.model_management.get_torch_device()
    if device.type == "mps":
        return int(torch.mps.driver_allocated_memory())
    if device.type not in ("cuda", "xpu"):
        return 0
    models = filter(None, comfy.model_management.loaded_models()) if has_dynamic_vram() else ()
    return int(getattr(torch, device.type).memory_reserved(device) + sum(each.loaded_size() for each in models))


class PinnedLimit:
    """Divides ComfyUI's limit for pinned RAM. Each process would otherwise pin up to nine tenths of the PC's RAM."""

    def __init__(self) -> None:
        self._whole_bytes = getattr(comfy.model_management, "MAX_PINNED_MEMORY", 0)

    def share(self, direct_children: int) -> None:
        """Applies from the next weight that this process pins."""
        if self._whole_bytes > 0:
            comfy.model_management.MAX_PINNED_MEMORY = self._whole_bytes / (1 + direct_children)

    def unpin_excess(self) -> None:
        """Applies the limit to the weights that are pinned already. They stay in RAM. No step may be running."""
        if unpin := getattr(comfy.model_management, "ensure_pin_registerable", None):
            unpin(0)


def measure_result_ram() -> int:
    """Returns how many bytes of a new job's results may stay in RAM, where ComfyUI reads them sooner than on a disk."""
    return int(RESULT_RAM_SHARE * max(0, measure_available_ram() - SPARE_RAM_BYTES))


def measure_available_ram() -> int:
    """Returns the free RAM, without the part that exceeds a container's limit or Windows' commit limit."""
    return int(min(comfy.system_memory.virtual_memory_available(), endpoint_state.machine.estimate_free_commit()))


def identify_gpu_model() -> str:
    """Returns a text that is equal for GPUs that draw the same random numbers, or "" if that is unknown."""
    device = comfy.model_management.get_torch_device()
    if device.type != "cuda":
        return ""
    properties = torch.cuda.get_device_properties(device)
    return f"{properties.name} {properties.multi_processor_count}"


def find_model_ram_shortage(file_bytes: int, is_static: bool = False) -> str:
    """Returns why ComfyUI or a child cannot load some further files, or "".

    Dynamic VRAM can read a weight from its file for each use. Without it, ComfyUI keeps all unused weights in RAM.
    is_static is for a model that never has dynamic VRAM, such as a compiled one.
    """
    needed = 0 if has_dynamic_vram() and not is_static else file_bytes
    available = max(0, measure_available_ram() - SPARE_RAM_BYTES)
    if needed <= available:
        return ""
    missing = memory_size(needed - available)
    return f"a second copy of the models needs {memory_size(needed)} of RAM, {missing} more than this PC can spare"


def find_commit_shortage(file_bytes: int, read_gpu_bytes: Callable[[], int]) -> str:
    """Returns why Windows cannot commit the GPU memory for a child's further files, or "".

    read_gpu_bytes returns the size of that GPU's memory. It is called only if the files alone exceed the limit.
    """
    available = endpoint_state.machine.estimate_free_commit() - SPARE_RAM_BYTES
    if file_bytes <= available or (needed := min(file_bytes, read_gpu_bytes() or file_bytes)) <= available:
        return ""
    missing = memory_size(needed - int(available))
    return f"its models need {memory_size(needed)} of GPU memory, for which Windows' page file is {missing} too small"


class Budget:
    """Decides whether another child fits, and divides the pinned RAM."""

    def __init__(self) -> None:
        self.child_ram_bytes = USUAL_RAM_BYTES
        self.execution_thread = ExecutionThread()
        self._pinned_limit = PinnedLimit()
        self._direct_children = 0

    def share_pinned_ram(self, direct_children: int) -> None:
        self._pinned_limit.share(direct_children)
        if direct_children > self._direct_children:
            self.execution_thread.submit(self._pinned_limit.unpin_excess)
        self._direct_children = direct_children

    def find_ram_shortage(self) -> str:
        """Returns why no further child fits into RAM, or ""."""
        needed = self.child_ram_bytes + SPARE_RAM_BYTES
        available = measure_available_ram()
        if available >= needed:
            return ""
        return f"the child process needs {memory_size(needed)} of free RAM, and this PC has {memory_size(available)}"


def has_dynamic_vram() -> bool:
    return bool(getattr(sys.modules.get("comfy.memory_management"), "aimdo_enabled", False))

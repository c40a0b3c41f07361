# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The memory that children take from ComfyUI's PC.

A relaying one has a context on ComfyUI's GPU, where its sampler computes.
"""

from __future__ import annotations

import functools
import logging
import sys
from collections.abc import Callable, Iterator
from typing import Any

import comfy.model_management
import comfy.system_memory
import psutil
import torch

from ....cluster import memory_size
from ....endpoint import state as endpoint_state
from ...core.retries import caps
from ..execution_thread import ExecutionThread

log = logging.getLogger("distorch")

CONTEXT_BYTES = 512 << 20  # an estimate of a GPU context with its kernels
LATENT_COPIES = 24  # in float32, that a multistep sampler with two conditions may hold at once
CONDITIONING_COPIES = 4
MAX_INPUT_DEPTH = 8
FREE_FLAG = "distorch_free_bytes"  # in ComfyUI's queue; its execution thread frees that much GPU memory
DYNAMIC_HEADROOM_BYTES = 256 << 20  # that dynamic VRAM leaves unused without --reserve-vram
START_BYTES = CONTEXT_BYTES + caps.WORKING_BYTES + DYNAMIC_HEADROOM_BYTES  # that ComfyUI frees for a child
USUAL_RAM_BYTES = 1 << 30  # of a child, until one has reported its own
RESULT_RAM_SHARE = 1 / 8
SPARE_RAM_BYTES = 1 << 30  # that must remain available beside a child


def count_gpu_bytes(own_model_bytes: int, inputs: Any = None) -> int:
    """Returns how much GPU memory a job may allocate while it runs a node with these inputs."""
    return caps.count_base_bytes(own_model_bytes) + sum(_count_input_bytes(inputs, 0, 0))


def _count_input_bytes(value: Any, copies: int, depth: int) -> Iterator[int]:
    """Yields the GPU memory for each tensor of a latent or a conditioning. Images stay in RAM."""
    if depth > MAX_INPUT_DEPTH:
        return
    if isinstance(value, torch.Tensor):
        yield copies * value.numel() * torch.float32.itemsize
    elif isinstance(value, dict):
        for key, inner in value.items():
            yield from _count_input_bytes(inner, LATENT_COPIES if key == "samples" else copies, depth + 1)
    elif isinstance(value, (list, tuple)):
        is_conditioning = len(value) == 2 and isinstance(value[0], torch.Tensor) and isinstance(value[1], dict)
        for inner in value:
            yield from _count_input_bytes(inner, CONDITIONING_COPIES if is_conditioning else copies, depth + 1)
    elif attributes := getattr(value, "__dict__", None):  # a guider, or a latent with both video and audio
        yield from _count_input_bytes(attributes.get("original_conds"), CONDITIONING_COPIES, depth + 1)
        yield from _count_input_bytes(attributes.get("tensors"), copies, depth + 1)


def limit_own_gpu_memory(limit_bytes: int) -> None:
    """Makes a child run out of memory before it takes more than ComfyUI has reserved."""
    device = comfy.model_management.get_torch_device()
    if device.type == "cuda":
        torch.cuda.set_per_process_memory_fraction(
            min(1.0, limit_bytes / comfy.model_management.get_total_memory(device)), device
        )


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
    """Returns why ComfyUI or a direct child cannot load some further files, or "".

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
    """Returns why Windows cannot commit the GPU memory for a direct child's further files, or "".

    read_gpu_bytes returns the size of that GPU's memory. It is called only if the files alone exceed the limit.
    """
    available = endpoint_state.machine.estimate_free_commit() - SPARE_RAM_BYTES
    if file_bytes <= available or (needed := min(file_bytes, read_gpu_bytes() or file_bytes)) <= available:
        return ""
    missing = memory_size(needed - int(available))
    return f"its models need {memory_size(needed)} of GPU memory, for which Windows' page file is {missing} too small"


class Budget:
    """Decides whether another child fits, and keeps ComfyUI's models out of the children's GPU memory."""

    def __init__(self) -> None:
        self.child_ram_bytes = USUAL_RAM_BYTES
        self.execution_thread = ExecutionThread()
        self._pinned_limit = PinnedLimit()
        self._direct_children = 0
        self._reserved_bytes = 0
        self._headroom_bytes = 0

    @functools.cached_property
    def _has_gpu(self) -> bool:
        """ComfyUI-MultiGPU replaces this function by one that searches for modules in each call."""
        return bool(comfy.model_management.get_torch_device().type != "cpu")

    def reserve(self, starting: int, children: int, job_bytes: int) -> None:
        """Applies from ComfyUI's next load of a model.

        The context of a child that has started is no longer free memory.
        """
        if self._has_gpu:
            wanted = starting * CONTEXT_BYTES + children * job_bytes
            comfy.model_management.EXTRA_RESERVED_VRAM += wanted - self._reserved_bytes
            self._reserved_bytes = wanted
            headroom = children * (CONTEXT_BYTES + job_bytes)
            if headroom != self._headroom_bytes and has_dynamic_vram():
                self._headroom_bytes = headroom
                _set_dynamic_headroom(headroom)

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


def _set_dynamic_headroom(extra_bytes: int) -> None:
    """Does what a larger --reserve-vram does.

    This limit counts only ComfyUI's own memory, and applies from its next allocation.
    """
    library = getattr(sys.modules.get("comfy_aimdo.control"), "lib", None)
    if set_headroom := getattr(library, "set_simple_vram_headroom", None):
        gibibytes = sys.modules["comfy.cli_args"].args.reserve_vram
        set_headroom((DYNAMIC_HEADROOM_BYTES if gibibytes is None else int(gibibytes * (1 << 30))) + extra_bytes)


def is_gpu_full() -> bool:
    device = comfy.model_management.get_torch_device()
    if device.type == "cpu":
        return False
    free, cached = comfy.model_management.get_free_memory(device, torch_free_too=True)
    return bool(free - cached < CONTEXT_BYTES + caps.WORKING_BYTES)  # Another process cannot use PyTorch's cache.


def ask_for_space(queue: Any) -> None:
    """Has an idle ComfyUI evict enough weights for a child."""
    queue.set_flag(FREE_FLAG, START_BYTES)


def evict_weights(needed_bytes: int = START_BYTES) -> None:
    """Only ComfyUI's execution thread may call it, between two nodes."""
    comfy.model_management.free_memory(needed_bytes, comfy.model_management.get_torch_device())
    comfy.model_management.soft_empty_cache()


def free_on_request(queue: Any) -> None:
    """Has ComfyUI's execution thread evict weights between two prompts when FREE_FLAG is set.

    An idle ComfyUI keeps its weights on the GPU. Dynamic VRAM too evicts them only for its own allocations.
    """
    get_flags = queue.get_flags

    def get_flags_and_evict(reset: bool = True) -> dict[str, Any]:
        flags: dict[str, Any] = get_flags(reset)
        if reset and FREE_FLAG in flags:
            try:
                evict_weights(flags[FREE_FLAG])
            except Exception:  # it would end ComfyUI's execution thread
                log.exception("distorch: cannot free GPU memory for the child process")
        return flags

    queue.get_flags = get_flags_and_evict

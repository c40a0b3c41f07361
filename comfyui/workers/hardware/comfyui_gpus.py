# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The GPUs of ComfyUI's process, and how to recognise them among the agents' devices.

Numbers are never compared. --cuda-device and CUDA_VISIBLE_DEVICES change ComfyUI's, and an agent has its own order.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Any, NamedTuple

import comfy.model_management
import torch

from ..protocol import gpu_choice
from ..protocol.gpu_choice import GPU_KINDS, normalise_uuid

MIN_HELD_BYTES = 256 << 20  # The workspaces of libraries are smaller, and stay after all models are unloaded.


class Traits(NamedTuple):
    """The properties of a GPU that are the same in every program. Each is "" if it is unknown."""

    kind: str = ""
    model: str = ""
    uuid: str = ""
    is_integrated: bool = False


def list_matches(wanted: Traits, listed: Sequence[Traits]) -> list[int]:
    """Returns the indexes of the listed GPUs that may be the wanted one.

    Two versions of PyTorch may spell a UUID or a model differently. So a difference rules a GPU out only if another
    GPU matches, or between two of NVIDIA's UUIDs.
    """
    has_uuid_match = bool(wanted.uuid) and any(gpu.uuid == wanted.uuid for gpu in listed)
    trusts_uuids = has_uuid_match or bool(wanted.uuid) and wanted.kind == "cuda"
    # Drivers give generic names to integrated GPUs, and to discrete ones that they do not know.
    has_model_match = any(gpu.model == wanted.model and not gpu.is_integrated for gpu in listed)
    trusts_models = bool(wanted.model) and (has_uuid_match or has_model_match)

    def may_match(gpu: Traits) -> bool:
        if trusts_uuids and gpu.uuid:
            return gpu.uuid == wanted.uuid
        if wanted.kind in GPU_KINDS and gpu.kind in GPU_KINDS and wanted.kind != gpu.kind:
            return False
        return not trusts_models or gpu.model in ("", wanted.model)

    return [index for index, gpu in enumerate(listed) if may_match(gpu)]


def can_open(kind: str, own: Traits | None) -> bool:
    """Returns whether ComfyUI's PyTorch may support a kind of GPU. A build supports only one maker's GPUs."""
    if own is not None:
        return own.kind not in GPU_KINDS or own.kind == kind
    builds = {"cuda": "cuda", "rocm": "hip", "xpu": "xpu"}
    return bool(getattr(torch.version, builds[kind], None)) if kind in builds else kind == "mps"


class ComfyUIGPUs:
    """Create it before the first prompt, because ComfyUI-MultiGPU's nodes change the result of get_torch_device.

    Any thread may use it. It creates no context on a GPU.
    """

    def __init__(self) -> None:
        self._device = comfy.model_management.get_torch_device()
        self._backend: Any = getattr(torch, self._device.type, None)

    @functools.cached_property
    def own(self) -> Traits | None:
        """The GPU on which ComfyUI computes by default, or None for the CPU."""
        traits = self._read_traits(self._device)
        return None if self._device.type == "cpu" and not traits.uuid else traits

    @functools.cached_property
    def others(self) -> dict[int, Traits]:
        """The further GPUs that a workflow can choose, by ComfyUI's numbers."""
        count = self._backend.device_count() if hasattr(self._backend, "device_count") else 0
        indexes = (index for index in range(count) if index != (self._device.index or 0))
        return {index: self._read_traits(torch.device(self._device.type, index)) for index in indexes}

    def find_default(self) -> int | None:
        """Returns the further GPU that another pack has made the default, if any. ComfyUI-MultiGPU makes this slow."""
        device = comfy.model_management.get_torch_device()
        return device.index if device.type == self._device.type and device.index in self.others else None

    def holds_memory(self, index: int) -> bool:
        """PyTorch does not count the weights of dynamic VRAM, so the loaded models are checked too."""
        if self.measure_weights(index):
            return True
        device = torch.device(self._device.type, index)
        return hasattr(self._backend, "memory_reserved") and self._backend.memory_reserved(device) >= MIN_HELD_BYTES

    def measure_weights(self, index: int) -> int:
        """Returns the bytes of ComfyUI's models that are on a further GPU now."""
        device = torch.device(self._device.type, index)
        models = filter(None, comfy.model_management.loaded_models())
        return sum(model.loaded_size() for model in models if model.load_device == device)

    def read_total_bytes(self, index: int) -> int:
        """Returns the size of a further GPU's memory, or 0 if it is unknown."""
        return int(getattr(gpu_choice.read_properties(torch.device(self._device.type, index)), "total_memory", 0))

    def _read_traits(self, device: torch.device) -> Traits:
        properties = gpu_choice.read_properties(device)
        model = str(getattr(properties, "name", ""))
        kind = gpu_choice.find_kind(device.type)
        is_emulated = "ZLUDA" in model  # It presents an AMD GPU as one of NVIDIA.
        return Traits("" if is_emulated else kind, model, normalise_uuid(getattr(properties, "uuid", "")))

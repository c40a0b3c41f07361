# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Hides all other GPUs from a worker, and verifies the GPU that it has opened.

Only NVIDIA's driver selects a GPU by the UUID that PyTorch reports. The others select by a number, which may mean
another GPU in the worker than in the agent. A guest loads this file before PyTorch, so only functions import that.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, MutableMapping
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from .messages import Device

CUDA = "CUDA_VISIBLE_DEVICES"
HIP = "HIP_VISIBLE_DEVICES"  # ROCm prefers it to CUDA. Its numbers count the GPUs that ROCR_VISIBLE_DEVICES leaves.
LEVEL_ZERO = "ZE_AFFINITY_MASK"
ONEAPI = "ONEAPI_DEVICE_SELECTOR"  # Its numbers count the GPUs that LEVEL_ZERO leaves.
NUMBERED_SELECTOR = re.compile(r"([\w*]+):(\d+(?:,\d+)*)")
GPU_KINDS = ("cuda", "rocm", "xpu", "mps")
IDENTIFYING_PROPERTIES = ("name", "uuid", "pci_domain_id", "pci_bus_id", "pci_device_id")


def normalise_uuid(uuid: object) -> str:
    """Returns "" for a UUID of zeros, which some drivers report for all GPUs."""
    plain = str(uuid or "").lower().removeprefix("gpu-")
    return plain if plain.strip("0-") else ""


def selects_by_uuid(gpu: Device) -> bool:
    return gpu["kind"] == "cuda" and bool(normalise_uuid(gpu["uuid"]))


def select(gpu: Device, environment: MutableMapping[str, str]) -> None:
    """Leaves only one GPU visible. environment must have the variables under which the agent has numbered it."""
    index = int(gpu["name"].partition(":")[2] or 0)
    if selects_by_uuid(gpu):
        environment[CUDA] = f"GPU-{normalise_uuid(gpu['uuid'])}"
    elif gpu["kind"] == "cuda":
        environment.update({CUDA: _pick(environment.get(CUDA), index), "CUDA_DEVICE_ORDER": "PCI_BUS_ID"})
    elif gpu["kind"] == "rocm":
        environment[CUDA] = environment[HIP] = _pick(environment.get(HIP) or environment.get(CUDA), index)
    elif gpu["kind"] == "xpu" and (numbered := NUMBERED_SELECTOR.fullmatch(environment.get(ONEAPI, ""))):
        environment[ONEAPI] = f"{numbered[1]}:{_pick(numbered[2], index)}"
    elif gpu["kind"] == "xpu":
        environment[LEVEL_ZERO] = _pick(environment.get(LEVEL_ZERO), index)


def _pick(visible: str | None, index: int) -> str:
    """Returns an entry of a list of visible GPUs. If the list is too short, the result selects no GPU."""
    entries = visible.split(",") if visible else None
    return str(index) if entries is None else entries[index].strip() if index < len(entries) else "-1"


def find_kind(device_type: str) -> str:
    """Returns the agents' name for a device type of this PyTorch. A build for ROCm calls its GPUs cuda too."""
    import torch

    return "rocm" if device_type == "cuda" and torch.version.hip else device_type


def read_properties(device: Any) -> Any:
    """Returns the properties of a torch.device, or None. It creates no context on a GPU."""
    import torch

    try:
        return getattr(torch, device.type).get_device_properties(device)
    except (AttributeError, AssertionError, RuntimeError):  # MPS and DirectML have no such function.
        return None


def identify(device: Any) -> str:
    """Returns a text that is equal for a GPU in all processes of this Python, or "" if it has no properties."""
    properties = read_properties(device)
    return " ".join(str(getattr(properties, name)) for name in IDENTIFYING_PROPERTIES if hasattr(properties, name))


def find_mismatch(wanted: Mapping[str, Any], device: Any, comfyuis_gpu: str) -> str:
    """Returns a clause if a torch.device is not the wanted messages.Device, or if identify gives comfyuis_gpu."""
    if comfyuis_gpu and identify(device) == comfyuis_gpu:
        return f"it has opened ComfyUI's own GPU instead of {wanted['name']}"
    properties = read_properties(device)
    uuid = normalise_uuid(getattr(properties, "uuid", ""))
    model = str(getattr(properties, "name", ""))
    wanted_uuid = normalise_uuid(wanted["uuid"])
    if wanted_uuid and (uuid or wanted["kind"] == "cuda"):
        is_wanted = uuid == wanted_uuid
    else:
        has_other_model = model and wanted["model"] and model != wanted["model"]
        is_wanted = find_kind(device.type) == wanted["kind"] and not has_other_model
    if is_wanted:
        return ""
    opened = " ".join(filter(None, (model, uuid))) or device
    return f"it has opened {opened} instead of the GPU {wanted['model'] or wanted['name']} {wanted_uuid}".strip()

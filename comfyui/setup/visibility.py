# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Decides which GPUs the manager and its agent may see.

ComfyUI hides GPUs from its own process with environment variables. That only selects ComfyUI's GPU, so the agent does
not inherit those variables. A variable that the user set before starting ComfyUI limits the agent too.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping

import torch

CUDA = "CUDA_VISIBLE_DEVICES"
HIP = "HIP_VISIBLE_DEVICES"
ASCEND = "ASCEND_RT_VISIBLE_DEVICES"
ONEAPI = "ONEAPI_DEVICE_SELECTOR"
# ComfyUI-Manager restarts ComfyUI with the changed environment. This variable then shows that CUDA is not the user's.
SET_BY_COMFYUI = "COMFYUI_SET_CUDA_VISIBLE_DEVICES"


def mark_default_of_windows() -> None:
    """Records it if ComfyUI has chosen the first GPU by itself, as it does on Windows. Call it at each start."""
    windows = sys.modules.get("nt")
    if windows is None or CUDA not in os.environ:
        return
    # os.environ is a copy of nt.environ, which keeps the variables with which the process was started.
    if CUDA not in map(str.upper, windows.environ):
        os.environ[SET_BY_COMFYUI] = os.environ[CUDA]


def widen(environment: Mapping[str, str]) -> dict[str, str]:
    """Returns the environment for a program that uses every GPU that the user has not excluded."""
    hidden = {*_list_variables_of_flags(), SET_BY_COMFYUI}
    if environment.get(CUDA) == environment.get(SET_BY_COMFYUI):
        hidden.add(CUDA)
    return {name: value for name, value in environment.items() if name not in hidden}


def _list_variables_of_flags() -> list[str]:
    """Returns the variables that ComfyUI has overwritten because of its flags. The user's values are lost."""
    args = getattr(sys.modules.get("comfy.cli_args"), "args", None)
    cuda_device = getattr(args, "cuda_device", None)
    names = [] if getattr(args, "oneapi_device_selector", None) is None else [ONEAPI]
    if cuda_device == "all":
        return names
    if cuda_device is not None:
        return [*names, CUDA, HIP, ASCEND]
    if getattr(args, "default_device", None) is not None:
        return [*names, CUDA, HIP]
    return names


def replace_numbers(environment: Mapping[str, str], list_nvidia_uuids: Callable[[], list[str]]) -> dict[str, str]:
    """Returns a widened environment that names the user's NVIDIA GPUs by their UUIDs, if the driver lists them all.

    By default CUDA numbers GPUs by speed, and the agent numbers them by PCI address. A number could therefore select
    a GPU that the user has excluded.
    """
    if environment.get(CUDA) and torch.cuda.is_initialized():
        devices = map(torch.cuda.get_device_properties, range(torch.cuda.device_count()))
        uuids = [f"GPU-{getattr(device, 'uuid', '')}" for device in devices]
        if uuids and set(uuids) <= set(list_nvidia_uuids()):
            return {**environment, CUDA: ",".join(uuids)}
    return dict(environment)

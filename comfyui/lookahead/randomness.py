# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Copies the state of PyTorch's global random generators from a child to ComfyUI.

A sampler seeds these generators, and later nodes draw from them. The VAE of LTX-Video is one such node. If it runs in
ComfyUI, its image must not depend on the process that ran the sampler.
"""

from __future__ import annotations

from typing import Any

import comfy.model_management
import torch

State = dict[str, str]  # hexadecimal bytes, by device type


def read_state() -> State:
    """Returns the state of the generators of the CPU and of ComfyUI's GPU."""
    states = {"cpu": torch.get_rng_state()}
    device, module = _find_gpu()
    if module is not None:
        states[device.type] = module.get_rng_state(device)
    return {kind: bytes(state.tolist()).hex() for kind, state in states.items()}


def restore_state(state: State) -> None:
    """Sets the generators to a result of read_state."""
    states = {kind: torch.tensor(list(bytes.fromhex(text)), dtype=torch.uint8) for kind, text in state.items()}
    torch.set_rng_state(states["cpu"])
    device, module = _find_gpu()
    if module is not None:
        module.set_rng_state(states[device.type], device)


def _find_gpu() -> tuple[torch.device, Any]:
    """Returns ComfyUI's device and its module, such as torch.cuda. The module is None without a GPU's generator."""
    device = comfy.model_management.get_torch_device()
    return device, getattr(torch, device.type) if device.type in ("cuda", "xpu", "mps") else None

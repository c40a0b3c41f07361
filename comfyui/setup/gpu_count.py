# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Counts this PC's GPUs before the first click, including those that ComfyUI's process cannot see."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Mapping

import torch

from ..host.job_object import CREATION_FLAGS

TIMEOUT_SECONDS = 60.0  # A first import of PyTorch is slow under a virus scanner.
# This program prints a line for each discrete GPU. It creates no context on any.
LIST_GPUS = """
import torch
for backend in (torch.cuda, getattr(torch, "xpu", None)):
    for index in range(backend.device_count() if backend else 0):
        gpu = backend.get_device_properties(index)
        if not (getattr(gpu, "is_integrated", 0) or getattr(gpu, "is_integrated_gpu", 0)):
            print("GPU-", index)
"""


def count_gpus(environment: Mapping[str, str]) -> int:
    """Returns the number of discrete GPUs of the kind that this PyTorch supports, or 0 if it is unknown.

    Without nvidia-smi it imports PyTorch in another process with the environment, which takes seconds.
    """
    if not (torch.version.cuda or torch.version.hip or getattr(torch.version, "xpu", None)):
        return 0
    if torch.version.cuda and (uuids := list_nvidia_uuids()):
        return len(uuids)
    return len(_list_gpus([sys.executable, "-c", LIST_GPUS], environment))


def list_nvidia_uuids() -> list[str]:
    """Returns the UUIDs that nvidia-smi lists, which no variable hides. It returns [] without that program."""
    return _list_gpus(["nvidia-smi", "--query-gpu=uuid", "--format=csv,noheader"], None)


def _list_gpus(command: list[str], environment: Mapping[str, str] | None) -> list[str]:
    """Returns the lines of a program's output that start with GPU-, or [] if it cannot run."""
    try:
        result = subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            env=environment,
            timeout=TIMEOUT_SECONDS,
            creationflags=CREATION_FLAGS,
        )
    except (OSError, subprocess.TimeoutExpired):
        return []
    return [line.strip() for line in result.stdout.decode(errors="replace").splitlines() if line.startswith("GPU-")]

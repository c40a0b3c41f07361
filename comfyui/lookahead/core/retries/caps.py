# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The memory that jobs may take on ComfyUI's GPU, where their samplers compute."""

from __future__ import annotations

WORKING_BYTES = 256 << 20  # Any job may allocate this much.
MODEL_WORKING_BYTES = 512 << 20  # A job with a model of its own gets this too, beside twice the size of its files.
MAX_KINDS = 64


def count_base_bytes(own_model_bytes: int) -> int:
    """Returns a job's cap before its latents and conditionings are known."""
    return WORKING_BYTES + (2 * own_model_bytes + MODEL_WORKING_BYTES if own_model_bytes else 0)


class Caps:
    """The GPU memory that the jobs of each Plan.kind have needed. It sets their caps and ComfyUI's reserve."""

    def __init__(self) -> None:
        self._bytes: dict[str, int] = {}  # The most recently changed one is last.

    def find(self, kind: str, own_model_bytes: int) -> int:
        return max(count_base_bytes(own_model_bytes), self._bytes.get(kind, 0))

    def record(self, kind: str, gpu_bytes: int) -> None:
        self._bytes[kind] = max(gpu_bytes, self._bytes.pop(kind, 0))
        if len(self._bytes) > MAX_KINDS:
            del self._bytes[next(iter(self._bytes))]

    def double(self, kind: str) -> None:
        self.record(kind, 2 * self.find(kind, 0))

    def forget(self, kind: str) -> None:
        """Returns the reserve to ComfyUI, because these jobs do not fit."""
        self._bytes.pop(kind, None)

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The memory that jobs may take on ComfyUI's GPU, where their samplers compute."""

from __future__ import annotations

WORKING_BYTES = 256 << 20  # Any job may allocate this much.
MODEL_WORKING_BYTES = 512 << 20  # A job with a model of its own gets this too, beside twice the size of its files.
MAX_DOUBLINGS = 3  # Of a cap, after out-of-memory errors.
MAX_KINDS = 64


def count_base_bytes(own_model_bytes: int) -> int:
    """Returns a job's cap before its latents and conditionings are known."""
    return WORKING_BYTES + (2 * own_model_bytes + MODEL_WORKING_BYTES if own_model_bytes else 0)


class Caps:
    """The GPU memory that the jobs of each Plan.kind have needed. It sets their caps and ComfyUI's reserve."""

    def __init__(self) -> None:
        self._bytes: dict[str, int] = {}  # The most recently changed one is last.
        self._doublings: dict[str, int] = {}

    def find(self, kind: str, own_model_bytes: int) -> int:
        return max(count_base_bytes(own_model_bytes), self._bytes.get(kind, 0))

    def record(self, kind: str, gpu_bytes: int) -> None:
        self._bytes[kind] = max(gpu_bytes, self._bytes.pop(kind, 0))
        if len(self._bytes) > MAX_KINDS:
            oldest = next(iter(self._bytes))
            del self._bytes[oldest]
            self._doublings.pop(oldest, None)

    def double(self, kind: str) -> bool:
        """Raises a cap after an out-of-memory error. Returns False if that has not helped before."""
        doublings = self._doublings.get(kind, 0)
        if doublings >= MAX_DOUBLINGS:
            return False
        self.record(kind, 2 * self.find(kind, 0))
        self._doublings[kind] = doublings + 1
        return True

    def forget(self, kind: str) -> None:
        """Returns the reserve to ComfyUI, because these jobs do not fit."""
        self._bytes.pop(kind, None)

    def allow_doubling(self) -> None:
        self._doublings = {}

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Copies bytes between one GPU and shared memory, while that GPU computes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import comfy.model_management
import torch

Pairs = Sequence[tuple[torch.Tensor, torch.Tensor]]  # Each has a target and a source, which are flat bytes.


class Bus:
    """The copies have a stream of their own, and run in order. A CPU copies at once."""

    def __init__(self, device: torch.device, memory: torch.Tensor) -> None:
        """The copies also work if the system refuses to pin the memory, but then overlap no computation."""
        self._device = device
        self._memory = memory
        self._backend = None if device.type == "cpu" else getattr(torch, device.type)
        self._stream = self._backend and self._backend.Stream(device)
        self._is_pinned = self._backend is not None and comfy.model_management.pin_memory(memory)

    def begin(self) -> None:
        """Makes later copies wait for the computation that has been issued so far."""
        if self._backend and self._stream is not None:
            self._stream.wait_stream(self._backend.current_stream(self._device))

    def download(self, pairs: Pairs) -> Any:
        """Issues copies to shared memory. Returns an event for await_download."""
        self._copy(pairs)
        return None if self._stream is None else self._stream.record_event()

    def await_download(self, event: Any) -> None:
        """Returns when a download and all earlier copies are done."""
        if event is not None:
            event.synchronize()

    def upload(self, pairs: Pairs) -> None:
        """Issues copies from shared memory. Their targets must have been allocated before begin."""
        self._copy(pairs)

    def finish(self) -> None:
        """Makes later computation wait for the copies that have been issued so far."""
        if self._backend:
            self._backend.current_stream(self._device).wait_stream(self._stream)

    def synchronize(self) -> None:
        """Returns when the computation that has been issued so far is done."""
        if self._backend:
            self._backend.current_stream(self._device).synchronize()

    def close(self) -> None:
        self.await_download(self.download(()))
        if self._is_pinned:
            comfy.model_management.unpin_memory(self._memory)

    def _copy(self, pairs: Pairs) -> None:
        with (self._backend or torch.cpu).stream(self._stream):
            for target, source in pairs:
                target.copy_(source, non_blocking=True)

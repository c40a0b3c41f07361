# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0
"""Shows that a GPU advances within a long recorded segment, such as a whole VAE.

The host runs far ahead of a GPU, and may spin while it waits for a hung one. Only an event that has passed on the
compute stream proves progress.
"""

from __future__ import annotations

import collections
import threading
from typing import Any

SPACING_BYTES = 256 << 20  # of results between two markers. Writing them takes a GPU far longer than an event takes.

_thread = threading.local()


class Markers:
    """The pending markers of one session. One thread adds them, and another polls them."""

    def __init__(self) -> None:
        self._pending: collections.deque[Any] = collections.deque()
        self._streams: Any = None

    def activate(self, streams: Any) -> None:
        """Makes mark use this object in the calling thread. streams is a module like torch.cuda, or None.

        Without streams, a marker passes when the host reaches it.
        """
        self._streams, _thread.markers = streams, self

    def add(self) -> None:
        event = None
        if self._streams:
            event = self._streams.Event()
            event.record()
        self._pending.append(event)

    def poll(self) -> bool:
        """Reports whether a marker has passed since the previous call. It does not wait for the device."""
        has_advanced = False
        while self._pending and (self._pending[0] is None or self._pending[0].query()):
            self._pending.popleft()
            has_advanced = True
        return has_advanced


def mark(_values: list[Any]) -> None:
    """Adds a marker behind the work that this thread has issued. It is a step of a recorded piece."""
    if markers := getattr(_thread, "markers", None):
        markers.add()

# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0
"""Keeps a freed buffer alive until the work that was issued before has ended.

The agent counts the memory as free at once, so its next allocation may have to wait for it.
"""

from __future__ import annotations

import threading


class PendingFree:
    """The last reference to a freed buffer."""

    def __init__(self, buffer: object, device_bytes: int, streams: int) -> None:
        self._buffer, self._device_bytes, self._streams = buffer, device_bytes, streams
        self._lock = threading.Lock()
        self.done = threading.Event()

    def pass_stream(self) -> int:
        """Records that one stream no longer uses the buffer. Returns the bytes of device memory that this has freed."""
        with self._lock:
            self._streams -= 1
            if self._streams:
                return 0
        self._buffer = None
        self.done.set()
        return self._device_bytes

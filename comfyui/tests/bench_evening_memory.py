# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Tracks which weights are in a simulated GPU's memory and in its PC's file cache, for bench_evening_gpu.py.

It models ComfyUI's dynamic VRAM, which maps each model file and keeps no other copy of the weights in RAM.
"""

from __future__ import annotations

import json
import os
import threading

CHUNK_BYTES = 128 << 20  # The unit of the file cache.


class VRAM:
    """Keeps the first bytes of each model, and evicts the least recently used model first."""

    def __init__(self, capacity: int) -> None:
        self._capacity = capacity
        self._resident: dict[str, int] = {}  # Bytes by model, from the least recently used.

    def use(self, name: str, size: int) -> int:
        """Returns the bytes that one call of a model must transfer. Bytes beyond the capacity are missing each time."""
        missing = size - self._resident.pop(name, 0)
        self._resident[name] = min(size, self._capacity)
        for other, resident in self._resident.items():
            excess = max(0, sum(self._resident.values()) - self._capacity)
            self._resident[other] = max(0, resident - excess)
        return missing


class FileCache:
    """The LRU cache and the disk that all processes of a PC share. An empty file is an empty cache."""

    def __init__(self, path: str, capacity: int, disk_rate: float) -> None:
        self._file = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
        self._max_chunks = capacity // CHUNK_BYTES
        self._disk_rate = disk_rate
        self._lock = threading.Lock()  # lockf excludes only other processes.

    def read(self, name: str, start: int, end: int, now: float) -> float:
        """Returns the time at which a range of bytes is in RAM. The disk reads one chunk at a time."""
        with self._lock:
            os.lockf(self._file, os.F_LOCK, 0)
            try:
                # Each chunk has the time at which its read ends. The least recently used one is first.
                chunks: dict[str, float] = json.loads(os.pread(self._file, 1 << 20, 0) or "{}")
                disk_free_at, ready_at = max([now, *chunks.values()]), now
                for offset in range(start - start % CHUNK_BYTES, end, CHUNK_BYTES):
                    key = f"{name} {offset}"
                    if key not in chunks:
                        disk_free_at += min(CHUNK_BYTES, end - offset) / self._disk_rate
                    chunks[key] = chunks.pop(key, disk_free_at)
                    ready_at = max(ready_at, chunks[key])
                    if len(chunks) > self._max_chunks:
                        del chunks[next(iter(chunks))]
                os.ftruncate(self._file, os.pwrite(self._file, json.dumps(chunks).encode(), 0))
                return ready_at
            finally:
                os.lockf(self._file, os.F_ULOCK, 0)

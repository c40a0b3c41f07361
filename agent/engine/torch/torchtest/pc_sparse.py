# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0
"""The GPU stand-in's setting sparse=1, with which models of the published sizes need little RAM. It needs Linux.

GPU memory is never written, so the system gives it no pages. RAM that is shared with the agent keeps its content, but
its ranges of zeros become holes. Weights from sparse files are almost all zeros.
"""

from __future__ import annotations

import mmap
import os
import threading
import time
from collections.abc import Callable
from typing import Any

MIB = 1 << 20
LARGE_BYTES = 16 * MIB  # from this size on, a buffer or a download is assumed to hold weights
MAX_RESIDENT_BYTES = 1024 * MIB  # below this, nothing is trimmed
IDLE_SECONDS = 0.5  # a buffer that is uploaded more often is a staging buffer, whose pages would return at once
SAMPLE_STRIDE_BYTES = 16411  # a prime, so that the samples are different bytes of their values
ZEROS = bytes(MIB // 4)


class SharedFile:
    """The memory file behind a buffer that is shared with the agent."""

    def __init__(self, fd: int) -> None:
        self.file = open(os.dup(fd), "r+b", buffering=0)
        self.used_at = time.monotonic()
        self.trimmed_bytes = 0  # resident after the last trim

    def resident_bytes(self) -> int:
        return os.fstat(self.file.fileno()).st_blocks * 512

    def trim(self) -> None:
        """Frees the ranges of zeros. It skips ranges with a hole, because the agent may be filling them."""
        fd, size, hole = self.file.fileno(), len(ZEROS), 0
        before, freed = self.resident_bytes(), 0
        with mmap.mmap(fd, 0) as memory:
            for at in range(0, len(memory) - size + 1, size):
                if hole < at + size:
                    hole = os.lseek(fd, at, os.SEEK_HOLE)
                if hole >= at + size and os.pread(fd, size, at) == ZEROS:
                    memory.madvise(mmap.MADV_REMOVE, at, size)
                    freed += size
        self.trimmed_bytes = before - freed


class Memory:
    """Replaces the copies of one worker, and trims its shared buffers in a thread."""

    def __init__(self) -> None:
        self.files: dict[int, SharedFile] = {}  # by buffer

    def install(self, worker_class: Any) -> None:
        allocate, free = worker_class.ask_alloc, worker_class.free

        def allocate_tracked(worker: Any, message: dict[str, Any]) -> Any:
            if message.get("map") == "fd" and message["n"] >= LARGE_BYTES:
                self.files[message["b"]] = SharedFile(message["fd"])
            return allocate(worker, message)

        def free_tracked(worker: Any, buffer: int) -> None:
            self.files.pop(buffer, None)
            free(worker, buffer)

        worker_class.ask_alloc, worker_class.free = allocate_tracked, free_tracked
        threading.Thread(target=self.trim_forever, daemon=True).start()

    def do(self, command: dict[str, Any], buffers: dict[int, Any], run: Callable[[], None]) -> None:
        """Runs a command unless it touches GPU memory. A small download, such as a result, gives zeros."""
        if command["op"] == "pack":
            self.mark_used(command["f"])
        elif command["op"] == "copy":
            to, source = buffers[command["d"][0]], buffers[command["f"][0]]
            self.mark_used(command["f"][0])
            if to.host and source.host:
                run()
            elif to.host and command["n"] < LARGE_BYTES:
                self.clear(command["d"][0], to.part(command["d"][1], command["n"]))
        elif command["op"] != "run":
            run()

    def clear(self, buffer: int, part: Any) -> None:
        """Writes the zeros of a download, unless a sample of a large buffer shows that they are there.

        A GPU's download takes no CPU time, and GPUs that share a forward download gigabytes in each.
        """
        if buffer not in self.files or part[::SAMPLE_STRIDE_BYTES].any():
            part.zero_()

    def mark_used(self, buffer: int) -> None:
        if file := self.files.get(buffer):
            file.used_at = time.monotonic()

    def trim_forever(self) -> None:
        while True:
            time.sleep(IDLE_SECONDS)
            self.trim()

    def trim(self) -> None:
        """Trims idle buffers, the least recently used first, until the untrimmed bytes are within the limit."""
        grown = {file: file.resident_bytes() - file.trimmed_bytes for file in list(self.files.values())}
        excess = sum(grown.values()) - MAX_RESIDENT_BYTES
        for file in sorted(grown, key=lambda file: file.used_at):
            if excess > 0 and grown[file] > 0 and time.monotonic() - file.used_at >= IDLE_SECONDS:
                file.trim()
                excess -= grown[file]

# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0
"""Behaviour of GPU drivers that differs between systems: pinned RAM, staged copies and errors about memory."""

import collections
import mmap
import os
import sys
import threading
from collections.abc import Iterator
from typing import Any

import torch

CHUNK_BYTES = 8 << 20  # of one staging buffer
REGISTER_PORTABLE = 1  # cudaHostRegisterPortable
# These errors leave the context usable. PyTorch has no exception type for them.
MEMORY_ERRORS = ("out of memory", "BLAS_STATUS_ALLOC_FAILED", "DefaultCPUAllocator")
DEVICE_ERRORS = ("CUDA error", "HIP error", "device-side")


class OutOfMemoryError(Exception):
    """Other programs leave too little of a GPU."""


def system() -> str:
    """Returns linux, windows, wsl or darwin."""
    if sys.platform == "win32":
        return "windows"
    return "wsl" if os.path.exists("/dev/dxg") else sys.platform


def is_out_of_memory(err: Exception) -> bool:
    """Reports whether an exception means that a device's memory or RAM is short. The agent relies on this answer."""
    return (
        isinstance(err, MemoryError)
        or "OutOfMemory" in type(err).__name__
        or any(text in str(err) for text in MEMORY_ERRORS)
    )


def is_device_error(err: Exception) -> bool:
    """Reports whether an exception comes from a GPU's driver, after which its context may be unusable."""
    return type(err).__name__ == "AcceleratorError" or any(
        text in str(err).partition("\n")[0] for text in DEVICE_ERRORS
    )


def pin(flat: torch.Tensor, device: torch.device) -> bool:
    """Page-locks a tensor's RAM, and reports whether the driver allowed it."""
    with torch.cuda.device(device):
        if int(torch.cuda.cudart().cudaHostRegister(flat.data_ptr(), flat.numel(), REGISTER_PORTABLE)) == 0:
            return True
    try:  # The runtime keeps the error until the next kernel launch reads it.
        torch.ones(1, device=device)
    except RuntimeError:
        pass
    return False


def unpin(flat: torch.Tensor, device: torch.device) -> None:
    with torch.cuda.device(device):  # Any other device would get a context.
        torch.cuda.cudart().cudaHostUnregister(flat.data_ptr())


class Chunk:
    """A pinned staging buffer, with the event of the last copy that uses it."""

    def __init__(self, flat: torch.Tensor) -> None:
        self.flat = flat
        self.event: Any = None

    def record(self) -> None:
        self.event = torch.cuda.Event(blocking=True)
        self.event.record()

    def wait(self) -> None:
        if self.event is not None:
            self.event.synchronize()
            self.event = None


class Staging:
    """Double-buffered copies between pageable RAM and the current device, on its current stream.

    The CPU fills or empties one pinned chunk while the GPU copies the other. A call returns when the pageable memory
    has been read or written.
    """

    def __init__(self, flat: torch.Tensor) -> None:
        self.chunks = collections.deque(Chunk(part) for part in flat.split(CHUNK_BYTES))
        self.lock = threading.Lock()

    def parts(self, to: torch.Tensor, source: torch.Tensor) -> Iterator[tuple[torch.Tensor, torch.Tensor, Chunk]]:
        """Yields each part of the destination and the source, with a chunk that is no longer in use."""
        for to_part, source_part in zip(to.split(CHUNK_BYTES), source.split(CHUNK_BYTES)):
            self.chunks.rotate()
            self.chunks[0].wait()
            yield to_part, source_part, self.chunks[0]

    def upload(self, to: torch.Tensor, source: torch.Tensor) -> None:
        with self.lock:
            for to_part, source_part, chunk in self.parts(to, source):
                to_part.copy_(chunk.flat[: len(to_part)].copy_(source_part), non_blocking=True)
                chunk.record()

    def download(self, to: torch.Tensor, source: torch.Tensor) -> None:
        def finish(to_part: torch.Tensor, chunk: Chunk) -> None:
            chunk.wait()
            to_part.copy_(chunk.flat[: len(to_part)])

        with self.lock:
            previous = None
            for to_part, source_part, chunk in self.parts(to, source):
                chunk.flat[: len(to_part)].copy_(source_part, non_blocking=True)
                chunk.record()
                if previous:
                    finish(*previous)
                previous = to_part, chunk
            if previous:
                finish(*previous)


def create_staging(device: torch.device) -> list[Staging]:
    """Returns staging buffers for both queues of a device, or none if the driver refuses to pin them."""
    flat = torch.frombuffer(mmap.mmap(-1, 4 * CHUNK_BYTES), dtype=torch.uint8)
    return [Staging(half) for half in flat.chunk(2)] if pin(flat, device) else []

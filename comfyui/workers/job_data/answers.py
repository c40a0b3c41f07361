# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Stores the parts of one job's results, called answers, by their names.

A child's large result is in shared memory. Results for which the RAM does not suffice are in a temporary file.
"""

from __future__ import annotations

import dataclasses
import io
import mmap
import os
import tempfile
import threading
import zlib
from collections.abc import Callable
from typing import IO, TypeVar

from ...lru import LRU
from ..protocol import shared_memory

MAX_RAM_BYTES = 16 << 20  # A job keeps this much in RAM even if none is spare.
MAX_BYTES = 4 << 30  # It limits one job. No job starts while all jobs together have as much.
MAX_RECENT_BYTES = 128 << 20
MAX_RECENT_PARTS = 4096
CHUNK_BYTES = 512 << 10  # A chunk is verified while it is in the CPU's cache.

T = TypeVar("T")
Reader = Callable[[Callable[[memoryview], object], int], T]  # such as values.read


class Full(OSError):
    """A job's answers exceed their limit."""


@dataclasses.dataclass(frozen=True)
class Answer:
    size: int
    checksum: int  # of a body in the file
    place: bytes | int  # the body, or its offset in the file


def _read_bytes(body: bytes, read: Reader[T]) -> T:
    return read(io.BytesIO(body).readinto, len(body))


def _copy_body(fill: Callable[[memoryview], object], size: int) -> bytearray:
    body = bytearray(size)
    fill(memoryview(body))
    return body


def _read_verified(file: IO[bytes], answer: Answer, read: Reader[T]) -> T:
    """Reads a body without a second copy in memory, because a decoded video has gigabytes.

    Raises OSError if it has changed.
    """
    checksum = size = 0

    def fill(view: memoryview) -> None:
        nonlocal checksum, size
        for at in range(0, len(view), CHUNK_BYTES):
            chunk = view[at : at + CHUNK_BYTES]
            size += file.readinto(chunk)  # type: ignore[attr-defined]
            checksum = zlib.crc32(chunk, checksum)

    result = read(fill, answer.size)
    if (size, checksum) != (answer.size, answer.checksum):
        raise OSError("an answer has changed on the disk")
    return result


class RecentParts:
    """The latest reusable answers of all jobs, such as encoded texts. Any thread may use it.

    A child encodes a text only in its first job with that text, and ComfyUI may never have adopted that job.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        # The bodies are indexed by the job's GPU and the key.
        self._bodies: LRU[tuple[str, ...], bytes] = LRU(MAX_RECENT_PARTS, MAX_RECENT_BYTES, len)

    def add(self, name: tuple[str, ...], body: bytes) -> None:
        with self._lock:
            if 0 < len(body) <= MAX_RECENT_BYTES // 4:
                self._bodies[name] = bytes(body)

    def find(self, name: tuple[str, ...]) -> bytes | None:
        """Returns an answer, which then is the last one to be evicted."""
        with self._lock:
            return self._bodies.use(name)


class Answers:
    """Any thread may use it."""

    def __init__(
        self,
        folder: str | None = None,
        recent: RecentParts | None = None,
        gpu: str = "",
        spare_ram_bytes: int = 0,
    ) -> None:
        """folder is for the file, which the system deletes when it is closed.

        Only later jobs on the same gpu find this job's reusable answers.
        """
        self.size = 0
        self._spare_ram_bytes = spare_ram_bytes
        self._recent = recent or RecentParts()
        self._gpu = gpu
        self._folder = folder
        self._lock = threading.Lock()
        self._answers: dict[str, Answer] = {}
        self._mappings: dict[str, mmap.mmap] = {}  # By the names of the results.
        self._file: IO[bytes] | None = None
        self._is_closed = False

    def __len__(self) -> int:
        return len(self._answers)

    def add(self, key: str, body: bytes, is_shared: bool = False) -> None:
        """Raises OSError if there is no space. is_shared lets later jobs find the answer."""
        with self._lock:
            if self._is_closed or key in self._answers:
                return
            fits_ram = self._fits_ram(len(body))
            place = bytes(body) if fits_ram else self._spill(body)
            checksum = 0 if fits_ram else zlib.crc32(body)
            self._answers[key] = Answer(len(body), checksum, place)
            self.size += len(body)
        if is_shared:
            self._recent.add((self._gpu, key), body)

    def refresh(self, key: str) -> None:
        """Delays the eviction of an earlier job's answer, because this job needs it too."""
        self._recent.find((self._gpu, key))

    def reserve_ram(self, size: int) -> bool:
        """Counts a result that the caller keeps in RAM. Returns False if it does not fit there, or raises Full."""
        with self._lock:
            if self._is_closed or not self._fits_ram(size):
                return False
            self.size += size
            return True

    def attach(self, name: str, address: shared_memory.Address) -> None:
        """Maps the shared memory for a result, and counts it as RAM. Raises OSError, also if it does not fit there."""
        with self._lock:
            if self._is_closed or not self._fits_ram(address["size"]):
                raise OSError("the result exceeds its job's share of the RAM")
            self._mappings[name] = shared_memory.attach(address)
            self.size += address["size"]

    def take_mapping(self, name: str) -> mmap.mmap | None:
        """Returns a result's shared memory once."""
        return self._mappings.pop(name, None)

    def _fits_ram(self, size: int) -> bool:
        """Raises Full if further bytes do not fit into the file either."""
        if self.size + size > MAX_BYTES:
            raise Full(f"its answers have more than {MAX_BYTES >> 30} GiB")
        return self.size + size <= max(MAX_RAM_BYTES, self._spare_ram_bytes)

    def _spill(self, body: bytes) -> int:
        if self._file is None:
            if self._folder:
                os.makedirs(self._folder, exist_ok=True)
            self._file = tempfile.TemporaryFile(dir=self._folder)  # noqa: SIM115
        offset = self._file.seek(0, os.SEEK_END)
        self._file.write(body)
        self._file.flush()
        return offset

    def find(self, key: str, read: Reader[T]) -> T | None:
        """Returns the result of read for an answer's body. One that has changed on the disk counts as missing."""
        with self._lock:
            if self._is_closed:
                return None
            answer = self._answers.get(key)
            if answer is None:
                earlier = self._recent.find((self._gpu, key))
                return None if earlier is None else _read_bytes(earlier, read)
            if isinstance(answer.place, bytes):
                return _read_bytes(answer.place, read)
            assert self._file is not None
            try:
                self._file.seek(answer.place)
                return _read_verified(self._file, answer, read)
            except (OSError, ValueError, RuntimeError):  # read gets a damaged header before the checksum is known
                return None

    def read_body(self, key: str) -> bytes | bytearray | None:
        """Is like find, but returns the body itself, without copying one that is in RAM."""
        answer = self._answers.get(key)
        if answer is not None and isinstance(answer.place, bytes):
            return answer.place
        return self.find(key, _copy_body)

    def discard(self) -> None:
        """Makes the answers unusable at once. It does not wait for a large one that is being written."""
        self._is_closed = True
        self._answers = {}
        self._mappings = {}
        self.size = 0

    def close(self) -> None:
        """Also deletes the file."""
        with self._lock:
            self.discard()
            if self._file is not None:
                self._file.close()

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The answers to one job's forwards, by the digests of their requests. Large ones are in a temporary file."""

from __future__ import annotations

import dataclasses
import io
import itertools
import os
import tempfile
import threading
import zlib
from collections.abc import Callable
from typing import IO, TypeVar

from ....lru import LRU

MAX_RAM_BYTES = 16 << 20  # A job keeps this much in RAM even if none is spare.
MAX_BYTES = 4 << 30  # of one job; no job starts while all jobs together have as much
MAX_RECENT_BYTES = 128 << 20
MAX_RECENT_PARTS = 4096
CHUNK_BYTES = 512 << 10  # are verified while they are in the CPU's cache

T = TypeVar("T")
Reader = Callable[[Callable[[memoryview], object], int], T]  # such as wire.read


class Full(OSError):
    """A job's answers exceed their limit."""


@dataclasses.dataclass(frozen=True)
class Answer:
    number: int  # in the order of arrival
    branch: int | None  # of its sampling; None for a text encoder or VAE
    begin: float  # of its request, by time.perf_counter
    end: float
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
    """The latest answers of text encoders and VAEs, of all jobs. Any thread may use it.

    A child encodes a text only in its first job with that text, and ComfyUI may never have replayed that job.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        # The bodies are indexed by the revisions of the job's files and the key.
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
        revisions: dict[str, str] | None = None,
        spare_ram_bytes: int = 0,
    ) -> None:
        """folder is for the file, which the system deletes when it is closed.

        revisions are those of the job's files.
        """
        self.size = 0
        self._spare_ram_bytes = spare_ram_bytes
        self._recent = recent or RecentParts()
        self._revisions = sorted(set((revisions or {}).values()))
        self._folder = folder
        self._lock = threading.Lock()
        self._answers: dict[str, Answer] = {}
        self._file: IO[bytes] | None = None
        self._numbers = itertools.count()
        self._latest_used = -1
        self._is_closed = False

    def __len__(self) -> int:
        return len(self._answers)

    def add(self, key: str, body: bytes, branch: int | None, begin: float, end: float, is_shared: bool = True) -> None:
        """Raises OSError if there is no space. is_shared lets later jobs find the answer of a text encoder or VAE."""
        with self._lock:
            if self._is_closed or key in self._answers:
                return
            fits_ram = self._fits_ram(len(body))
            place = bytes(body) if fits_ram else self._spill(body)
            checksum = 0 if fits_ram else zlib.crc32(body)
            self._answers[key] = Answer(next(self._numbers), branch, begin, end, len(body), checksum, place)
            self.size += len(body)
        if branch is None and is_shared:
            self._recent.add((*self._revisions, key), body)

    def refresh(self, key: str) -> None:
        """Delays the eviction of an earlier job's answer, because this job needs it too."""
        self._recent.find((*self._revisions, key))

    def reserve_ram(self, size: int) -> bool:
        """Counts a result that the caller keeps in RAM. Returns False if it does not fit there, or raises Full."""
        with self._lock:
            if self._is_closed or not self._fits_ram(size):
                return False
            self.size += size
            return True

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

    def find(self, key: str, read: Reader[T]) -> tuple[Answer, T] | None:
        """Returns an answer and what read makes of its body. One that has changed on the disk counts as missing."""
        with self._lock:
            if self._is_closed:
                return None
            answer = self._answers.get(key)
            if answer is None:
                earlier = self._recent.find((*self._revisions, key))
                return (
                    None
                    if earlier is None
                    else (Answer(-1, None, 0.0, 0.0, len(earlier), 0, earlier), _read_bytes(earlier, read))
                )
            self._latest_used = max(self._latest_used, answer.number)
            if isinstance(answer.place, bytes):
                return answer, _read_bytes(answer.place, read)
            assert self._file is not None
            try:
                self._file.seek(answer.place)
                return answer, _read_verified(self._file, answer, read)
            except (OSError, ValueError, RuntimeError):  # read gets a damaged header before the checksum is known
                return None

    def read_body(self, key: str) -> bytes | bytearray | None:
        """Is like find, but returns the body itself, without copying one that is in RAM."""
        answer = self._answers.get(key)
        if answer is not None and isinstance(answer.place, bytes):
            return answer.place
        answer_and_body = self.find(key, _copy_body)
        return None if answer_and_body is None else answer_and_body[1]

    def has_passed(self, branch: int | None) -> bool:
        """Returns whether the child is beyond a forward that has no answer, so that waiting for one is useless.

        One later answer of a branch proves nothing: the child may have sent a wrong prediction, or two steps at once.
        """
        with self._lock:
            later = [a.branch for a in self._answers.values() if a.number > self._latest_used and a.branch is not None]
        return bool(later) if branch is None else later.count(branch) > 1

    def discard(self) -> None:
        """Makes the answers unusable at once. It does not wait for a large one that is being written."""
        self._is_closed = True
        self._answers = {}
        self.size = 0

    def close(self) -> None:
        """Also deletes the file."""
        with self._lock:
            self.discard()
            if self._file is not None:
                self._file.close()

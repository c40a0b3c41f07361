# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""An all-gather between the processes of one PC, through shared memory.

Each member has a status line and a ring of slots. It writes chunk n + 1 while it waits for the others' chunk n, so that
the bus stays busy. By then they have signalled chunk n - 1, and thus have read chunk n - 3. So four slots suffice.
"""

from __future__ import annotations

import collections
import contextlib
import mmap
import os
import secrets
import shutil
import sys
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple, TypedDict

import torch

from . import bus

FOLDER = "/dev/shm"  # Windows has named mappings instead.
SLOTS = 4  # Of each member.
MAX_SLOT_BYTES = 8 << 20
MIN_SLOT_BYTES = 1 << 19
STATUS_BYTES = 4096  # For the status lines of all members.
# A status line has these words. Tags and values alternate between two words.
LINE_WORDS = 8
SEQUENCE = 0
STOP = 1
TAG = 2
VALUE = 4
# A member sleeps only after this time. On Windows, a sleep may last 0.5 ms, and 16 ms before Python 3.11.
SPIN_SECONDS = 0.0 if sys.platform != "win32" else 0.05 if sys.version_info < (3, 11) else 0.002
# A sleep lasts for this fraction of the wait so far, within these limits. The awaited member may need the core.
SLEEP_FRACTION = 0.05
MIN_SLEEP_SECONDS = 0.00002
MAX_SLEEP_SECONDS = 0.001
REPORT_SECONDS = 0.05

OnWait = Callable[[int, float], None]  # It gets a late member's rank and this wait's seconds, and may raise an error.


class Address(TypedDict):
    """Identifies the shared memory of one sampling."""

    name: str
    members: int
    slot_bytes: int


class Piece(NamedTuple):
    """This member's part of a tensor."""

    local: torch.Tensor
    shapes: Sequence[tuple[int, ...]]  # Of each member's part.


class _Chunk(NamedTuple):
    """The copies for one slot of each member."""

    number: int  # Of the signals before its own.
    downloads: bus.Pairs
    uploads: bus.Pairs
    tensors: list[list[torch.Tensor]] | None  # Only a group's last chunk has them, by member.


class MemberLost(Exception):
    """A member has stopped, or has reached another exchange."""

    def __init__(self, rank: int, has_stopped: bool) -> None:
        super().__init__(f"member {rank} has {'stopped' if has_stopped else 'reached another exchange'}")
        self.rank = rank
        self.has_stopped = has_stopped


@contextlib.contextmanager
def allocating(members: int) -> Iterator[Address]:
    """Members can open the address until the context ends. The memory lasts for as long as one of them has it open.

    It takes at most half of the free shared memory, of which a container may have only 64 MB. Raises OSError.
    """
    address = Address(name=f"distorch-{secrets.token_hex(16)}", members=members, slot_bytes=MAX_SLOT_BYTES)
    if sys.platform == "win32":
        yield address
        return
    spare_bytes = shutil.disk_usage(FOLDER).free // (2 * SLOTS * members)
    if spare_bytes < MIN_SLOT_BYTES:
        raise OSError(f"{FOLDER} is full; free it, or give the container a larger --shm-size")
    address["slot_bytes"] = min(MAX_SLOT_BYTES, spare_bytes - spare_bytes % MIN_SLOT_BYTES)
    path = os.path.join(FOLDER, address["name"])
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        os.posix_fallocate(descriptor, 0, _count_bytes(address))  # A full folder would end a process at a later write.
        yield address
    finally:
        os.close(descriptor)
        with contextlib.suppress(FileNotFoundError):
            os.unlink(path)


def _count_bytes(address: Address) -> int:
    return STATUS_BYTES + SLOTS * address["members"] * address["slot_bytes"]


def _open_memory(name: str, size: int) -> mmap.mmap:
    """On Windows, the first member creates the memory."""
    if sys.platform == "win32":
        return mmap.mmap(-1, size, tagname=name)
    descriptor = os.open(os.path.join(FOLDER, name), os.O_RDWR)
    try:
        return mmap.mmap(descriptor, size)
    finally:
        os.close(descriptor)


def _view_bytes(tensors: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    return [each.contiguous().view(-1).view(torch.uint8) for each in tensors if each.numel()]


def _pair_chunk(buffers: Sequence[torch.Tensor], slot: torch.Tensor, start: int) -> bus.Pairs:
    """Pairs the parts of a slot with the bytes of consecutive buffers that belong there, from the byte start on."""
    pairs = []
    offset = -start  # Of a buffer in the slot.
    for buffer in buffers:
        size = buffer.numel()
        low = max(offset, 0)
        high = min(offset + size, slot.numel())
        if low < high:
            pairs.append((slot[low:high], buffer if high - low == size else buffer[low - offset : high - offset]))
        offset += size
    return pairs


class Exchange:
    """One member's end. On Windows, ComfyUI must open it last, because a child cannot write into ComfyUI's mappings."""

    def __init__(self, address: Address, rank: int, device: torch.device, on_wait: OnWait) -> None:
        members = address["members"]
        self._slot_bytes = address["slot_bytes"]
        memory = _open_memory(address["name"], _count_bytes(address))
        words = memoryview(memory)[:STATUS_BYTES].cast("Q")
        whole = torch.frombuffer(memory, dtype=torch.uint8)
        self.rank = rank
        self.waited_seconds = [0.0] * members  # For each other member, in all waits that have ended.
        self.bus = bus.Bus(device, whole)
        self._others = [other for other in range(members) if other != rank]
        self._lines = [words[member * LINE_WORDS :][:LINE_WORDS] for member in range(members)]
        self._slots = [ring.unbind() for ring in whole[STATUS_BYTES:].view(members, SLOTS, -1)]
        self._on_wait = on_wait
        self._sequence = 0

    def all_gather(self, groups: Sequence[Sequence[Piece]]) -> Iterator[list[list[torch.Tensor]]]:
        """Yields each member's tensors for one group after another. Raises MemberLost.

        A group travels while the GPU does the work that the caller has issued for the previous one.
        """
        tag = zlib.crc32(repr([[(piece.shapes, piece.local.dtype) for piece in group] for group in groups]).encode())
        chunks: collections.deque[_Chunk] = collections.deque()  # A group's memory is free after its last chunk.
        for group in groups:
            chunks += self._plan_chunks(group, self._sequence + len(chunks))
        self.bus.begin()
        following = self.bus.download(chunks[0].downloads)
        while chunks:
            chunk = chunks.popleft()
            if chunk.number != self._sequence:  # The other exchange has overwritten this chunk.
                raise RuntimeError("an attention kernel needs another exchange between two groups of heads")
            downloaded = following
            try:
                following = self.bus.download(chunks[0].downloads) if chunks else None
                self.bus.await_download(downloaded)
                self._signal(tag)
                self.bus.upload(chunk.uploads)
            except BaseException:
                self.bus.finish()  # The copies still use memory that later kernels may get.
                raise
            if chunk.tensors is not None:
                self.bus.finish()
                yield chunk.tensors

    def broadcast(self, value: int) -> int:
        """Waits for all members, and returns the value of rank 0. Raises MemberLost."""
        turn = self._sequence % 2
        self.bus.await_download(self.bus.download(()))
        self._lines[self.rank][VALUE + turn] = value
        self._signal(0)
        return self._lines[0][VALUE + turn]

    def stop(self) -> None:
        """Makes the other members' waits raise MemberLost."""
        self._lines[self.rank][STOP] = 1

    def close(self) -> None:
        self.stop()
        self.bus.close()

    def _plan_chunks(self, group: Sequence[Piece], sequence: int) -> list[_Chunk]:
        """Allocates the other members' tensors. Returns at least one chunk, and sequence numbers the first."""
        tensors = [
            [piece.local if rank == self.rank else piece.local.new_empty(piece.shapes[rank]) for piece in group]
            for rank in range(len(self._lines))
        ]
        buffers = [_view_bytes(listed) for listed in tensors]
        size = max(1, *[sum([buffer.numel() for buffer in listed]) for listed in buffers])
        chunks = []
        for number, start in enumerate(range(0, size, self._slot_bytes), sequence):
            pairs = [_pair_chunk(own, ring[number % SLOTS], start) for own, ring in zip(buffers, self._slots)]
            uploads = [(buffer, shared) for rank in self._others for shared, buffer in pairs[rank]]
            is_last = start + self._slot_bytes >= size
            chunks.append(_Chunk(number, pairs[self.rank], uploads, tensors if is_last else None))
        return chunks

    def _signal(self, tag: int) -> None:
        """Returns when all members have signalled as often, with the same tag."""
        word = TAG + self._sequence % 2
        self._sequence += 1
        self._lines[self.rank][word] = tag
        self._lines[self.rank][SEQUENCE] = self._sequence
        for rank in self._others:
            self._await(rank)
            if self._lines[rank][word] != tag:
                raise MemberLost(rank, has_stopped=False)

    def _await(self, rank: int) -> None:
        line = self._lines[rank]
        start = time.perf_counter()
        report_at = REPORT_SECONDS
        while line[SEQUENCE] < self._sequence:
            stopped = next((other for other in self._others if self._lines[other][STOP]), None)
            if stopped is not None and line[SEQUENCE] < self._sequence:
                raise MemberLost(stopped, has_stopped=True)
            seconds = time.perf_counter() - start
            if seconds >= report_at:
                self._on_wait(rank, seconds)
                report_at = seconds + REPORT_SECONDS
            sleep_seconds = min(max(SLEEP_FRACTION * seconds, MIN_SLEEP_SECONDS), MAX_SLEEP_SECONDS)
            time.sleep(0 if seconds < SPIN_SECONDS else sleep_seconds)
        self.waited_seconds[rank] += time.perf_counter() - start


class Progress:
    """Reads how far each member has come. ComfyUI needs that for a group to which it does not belong."""

    def __init__(self, address: Address) -> None:
        """The members must have opened their exchanges."""
        words = memoryview(_open_memory(address["name"], STATUS_BYTES)).cast("Q")
        self._sequences = words[SEQUENCE::LINE_WORDS][: address["members"]]

    def count_signals(self) -> list[int]:
        """A member that waits has signalled more often than the one for which it waits."""
        return self._sequences.tolist()

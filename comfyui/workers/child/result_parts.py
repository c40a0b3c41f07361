# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Sends a result to the parent, in shared memory or in parts."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ...comfy_internals.host import values
from ..protocol import messages, shared_memory

MAX_WHOLE_BYTES = 32 << 20  # A result of this size has one part. Only such a result is kept for later jobs.
PART_BYTES = 2 << 20  # A part stays in the CPU's cache. The messages of a guest's next job wait for one part.

Report = Callable[[messages.AboutJob, bytes], None]
OfferMemory = Callable[[int, str, shared_memory.Address], bool]  # It is Questions.offer_memory.


def send_in_shared_memory(report: Report, offer_memory: OfferMemory, job_id: int, name: str, value: Any) -> int:
    """Returns the bytes that it has sent. It sends nothing for a small value, or if ComfyUI cannot map the memory.

    The value is copied before it returns, because a later node may write into its tensors.
    """
    if values.count_bytes(value) <= MAX_WHOLE_BYTES:
        return 0
    size = values.count_bytes(value, values.ALIGNMENT)
    try:
        address, file = shared_memory.create(size)
    except OSError:
        return 0
    with file:
        if not offer_memory(job_id, name, address):
            return 0
        values.write(value, file, alignment=values.ALIGNMENT)
    end = messages.ResultPart(type="part", id=job_id, name=name, size=size, number=0, is_last=True, is_reusable=False)
    report(end, b"")
    return size


def send_in_parts(
    report: Report, job_id: int, name: str, value: Any, is_reusable: bool = False, is_deferred: bool = False
) -> int:
    """Returns the bytes that it has sent. A payload may be a tensor's memory, so report must copy one that it keeps."""
    size = values.count_bytes(value)
    message = messages.ResultPart(
        type="part", id=job_id, name=name, size=size, number=0, is_last=False, is_reusable=is_reusable
    )
    part_bytes = size if size <= MAX_WHOLE_BYTES and not is_deferred else PART_BYTES
    values.write(value, _PartWriter(report, message, part_bytes))  # type: ignore[arg-type]
    return size


class _PartWriter:
    """A file for values.write that sends its content in parts. A part that lies within one tensor needs no copy."""

    def __init__(self, report: Report, message: messages.ResultPart, part_bytes: int) -> None:
        self._report = report
        self._message = message
        self._part_bytes = part_bytes
        self._unsent_bytes = message["size"]
        self._part = bytearray()

    def write(self, data: Any) -> None:
        view = memoryview(data)
        while view:
            space = min(self._part_bytes, self._unsent_bytes) - len(self._part)
            piece = view[:space]
            view = view[space:]
            if len(piece) == space and not self._part:
                self._send(piece)
                continue
            self._part += piece
            if len(piece) == space:
                self._send(self._part)
                self._part = bytearray()

    def _send(self, part: Any) -> None:
        self._unsent_bytes -= len(part)
        self._report({**self._message, "is_last": not self._unsent_bytes}, part)
        self._message["number"] += 1

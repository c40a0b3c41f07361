# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Converts the outputs of nodes to and from the payload of a message, in the format of values.py."""

from __future__ import annotations

import hashlib
import io
from collections.abc import Container
from typing import Any

import comfy.model_management

from ...comfy_internals.host import values
from .channel import MAX_PAYLOAD_BYTES

MAX_CACHED_BYTES = 128 << 20  # It applies to each payload.


class TooLarge(ValueError):
    """A value does not fit into a message."""


def encode(value: Any, name: str) -> bytes:
    """Raises values.DistorchLiveObject or TooLarge, with a text that starts with name."""
    file = io.BytesIO()
    values.write(value, file, name)
    if file.tell() > MAX_PAYLOAD_BYTES:
        raise TooLarge(f"{name} has more than {MAX_PAYLOAD_BYTES >> 20} MiB")
    return file.getvalue()


class Cache:
    """The payloads of the latest job, because the next one usually has the same texts and images. One thread uses it.

    Outputs are recognised by identity. If a node has changed one in place, a job misses.
    """

    def __init__(self) -> None:
        self._entries: list[tuple[list[list[Any]], str, bytes]] = []

    def encode(self, outputs: list[list[Any]], name: str) -> tuple[str, bytes]:
        """Returns the digest and the payload of the values of a node's sockets."""
        for known, digest, data in self._entries:
            if _list_identities(known) == _list_identities(outputs):
                return digest, data
        data = encode(outputs, name)
        digest = hashlib.sha256(data).hexdigest()
        if len(data) <= MAX_CACHED_BYTES:
            self._entries = [entry for entry in self._entries if entry[1] != digest] + [(outputs, digest, data)]
        return digest, data

    def keep_only(self, digests: Container[str]) -> None:
        self._entries = [entry for entry in self._entries if entry[1] in digests]


def _list_identities(outputs: list[list[Any]]) -> list[list[int]]:
    return [list(map(id, socket)) for socket in outputs]


def decode(payload: bytes) -> Any:
    file = io.BytesIO(payload)

    def read_into(buffer: memoryview) -> None:
        file.readinto(buffer)

    return values.read(read_into, len(payload), comfy.model_management.get_torch_device())

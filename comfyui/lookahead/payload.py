# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Converts the outputs of nodes to and from the payload of a message, in the format of values.py."""

from __future__ import annotations

import io
from typing import Any

import comfy.model_management

from .. import values
from .channel import MAX_PAYLOAD_BYTES


class TooLarge(ValueError):
    """A value does not fit into a message."""


def encode(value: Any, name: str) -> bytes:
    """Raises values.DistorchLiveObject or TooLarge, with a text that starts with name."""
    file = io.BytesIO()
    values.write(value, file, name)
    if file.tell() > MAX_PAYLOAD_BYTES:
        raise TooLarge(f"{name} has more than {MAX_PAYLOAD_BYTES >> 20} MiB")
    return file.getvalue()


def decode(payload: bytes) -> Any:
    file = io.BytesIO(payload)

    def read_into(buffer: memoryview) -> None:
        file.readinto(buffer)

    return values.read(read_into, len(payload), comfy.model_management.get_torch_device())

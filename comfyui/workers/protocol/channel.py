# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The messages on the pipes between ComfyUI and a child: two lengths, a JSON object and a payload.

The child loads this file before it imports PyTorch, so it imports only the standard library.
"""

from __future__ import annotations

import json
import struct
from collections.abc import Mapping
from typing import IO, Any

LENGTHS = struct.Struct("<QQ")
MAX_MESSAGE_BYTES = 64 << 20
MAX_PAYLOAD_BYTES = 1 << 31  # An answer of the cluster has the same limit.
CONTROL_BIT = 1 << 63  # This bit of the first length marks a message to or from the agent that has started a guest.


def send(pipe: IO[bytes], message: Mapping[str, Any], payload: bytes = b"", is_control: bool = False) -> None:
    text = json.dumps(message).encode()
    pipe.write(LENGTHS.pack(len(text) | CONTROL_BIT * is_control, len(payload)) + text)
    pipe.write(payload)
    pipe.flush()


def receive(pipe: IO[bytes]) -> tuple[Any, bytes]:
    """Returns the next of messages.py and its payload. Raises EOFError at the end, and ValueError for other content."""
    is_control, message, payload = receive_frame(pipe)
    if is_control:
        raise ValueError("a message for an agent has arrived")
    return message, payload


def receive_frame(pipe: IO[bytes]) -> tuple[bool, Any, bytes]:
    """Is like receive, but also accepts a control message, and first returns whether it is one."""
    first_length, payload_bytes = LENGTHS.unpack(_read(pipe, LENGTHS.size))
    message_bytes = first_length & ~CONTROL_BIT
    if message_bytes > MAX_MESSAGE_BYTES or payload_bytes > MAX_PAYLOAD_BYTES:
        raise ValueError(f"a message of {message_bytes} bytes with a payload of {payload_bytes} bytes is too large")
    try:
        message = json.loads(_read(pipe, message_bytes))
    except RecursionError:
        raise ValueError("a message is nested too deeply") from None
    if not isinstance(message, dict):
        raise ValueError("a message is not a JSON object")
    return first_length != message_bytes, message, _read(pipe, payload_bytes)


def _read(pipe: IO[bytes], size: int) -> bytes:
    data = pipe.read(size)
    if len(data) < size:
        raise EOFError("the pipe was closed")
    return data

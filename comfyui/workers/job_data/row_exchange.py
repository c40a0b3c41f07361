# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Passes the rows of a shared step between ComfyUI's execution thread and a child."""

from __future__ import annotations

import threading
from collections.abc import Callable

from ..protocol import messages

Send = Callable[[messages.Reply, bytes], None]


class RowExchange:
    """The child's thread calls receive. ComfyUI's execution thread calls the other methods."""

    def __init__(self) -> None:
        self.count = 0  # Of the child's messages.
        self._has_answer = threading.Event()
        self._latest: tuple[int, bytes, Send] | None = None

    def receive(self, message: messages.RowsAnswer, body: bytes, send: Send) -> None:
        self._latest = (message["call"], body, send)
        self.count += 1
        self._has_answer.set()

    def await_answer(self, seconds: float) -> bytes | None:
        """Returns the answer to the latest rows, or the greeting before the first ones.

        It is None after the seconds.
        """
        return self._latest[1] if self._has_answer.wait(seconds) and self._latest else None

    def send(self, rows: bytes) -> None:
        """The child must have answered before."""
        assert self._latest is not None
        call, _, send = self._latest
        self._has_answer.clear()
        send({"type": "reply", "call": call, "error": None}, rows)

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Passes the rows of a shared step between ComfyUI's execution thread and a child."""

from __future__ import annotations

import threading
from collections.abc import Callable

from ..protocol import messages

Send = Callable[[messages.Reply, bytes], None]


class RowExchange:
    """The child's thread calls receive. ComfyUI's execution thread calls the other methods.

    The child sends one message at a time, and waits for the reply. Its first one only asks for a sampling.
    """

    def __init__(self) -> None:
        self.count = 0  # Of the answers that ComfyUI could read.
        self._has_asked = False
        self._lock = threading.Lock()
        self._has_answer = threading.Event()
        self._latest: tuple[int, bytes, Send] | None = None
        self._postponed: bytes | None = None  # The reply to the child's next message.

    def receive(self, message: messages.RowsAnswer, body: bytes, send: Send) -> bool:
        """Returns whether the message is an answer that ComfyUI will read."""
        with self._lock:
            reply = self._postponed
            self._postponed = None
            is_answer = reply is None and self._has_asked
            self._has_asked = True
            self.count += is_answer
            if reply is None:
                self._latest = (message["call"], body, send)
                self._has_answer.set()
        if reply is not None:
            send({"type": "reply", "call": message["call"], "error": None}, reply)
        return is_answer

    def await_answer(self, seconds: float) -> bytes | None:
        """Returns the answer to the latest message. It is None after the seconds."""
        return self._latest[1] if self._has_answer.wait(seconds) and self._latest else None

    def send(self, message: bytes) -> None:
        """If the child is busy, it gets the message as soon as it answers, and that answer is dropped."""
        with self._lock:
            latest = self._latest
            self._latest = None
            self._has_answer.clear()
            self._postponed = message if latest is None else None
        if latest is not None:
            call, _, send = latest
            send({"type": "reply", "call": call, "error": None}, message)

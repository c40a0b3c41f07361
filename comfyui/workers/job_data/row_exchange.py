# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Passes the rows of a shared step between ComfyUI's execution thread and a child."""

from __future__ import annotations

import collections
import threading
from collections.abc import Callable
from typing import NamedTuple

from ..protocol import messages

Send = Callable[[messages.Reply, bytes], None]
Collect = Callable[[bytes], None]  # The child's thread calls it with an answer, so it must not block.


class _Message(NamedTuple):
    body: bytes
    collect: Collect | None  # See RowExchange.send.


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
        self._unsent: collections.deque[_Message] = collections.deque()  # The replies to the child's next messages.
        self._collect: Collect | None = None  # Of the message on which the child works.

    def receive(self, message: messages.RowsAnswer, body: bytes, send: Send) -> bool:
        """Returns whether the message is an answer that ComfyUI will read."""
        with self._lock:
            reply = self._unsent.popleft() if self._unsent else None
            is_answer = self._collect is not None or reply is None and self._has_asked
            if self._collect is not None:
                self._collect(body)
            self._collect = reply.collect if reply else None
            self._has_asked = True
            self.count += is_answer
            if reply is None:
                self._latest = (message["call"], body, send)
                self._has_answer.set()
        if reply is not None:
            send({"type": "reply", "call": message["call"], "error": None}, reply.body)
        return is_answer

    def await_answer(self, seconds: float) -> bytes | None:
        """Returns the answer to the latest message. It is None after the seconds."""
        return self._latest[1] if self._has_answer.wait(seconds) and self._latest else None

    def send(self, body: bytes, collect: Collect | None = None) -> None:
        """If the child is busy, the message waits in a queue.

        A message without collect is superseded by the next one. Its answer is then dropped. If that next message has no
        collect either, the earlier one may not be sent at all.
        """
        with self._lock:
            latest = self._latest
            self._latest = None
            self._has_answer.clear()
            if collect is None and self._unsent and self._unsent[-1].collect is None:
                self._unsent.pop()
            if latest is None:
                self._unsent.append(_Message(body, collect))
            else:
                self._collect = collect
        if latest is not None:
            call, _, send = latest
            send({"type": "reply", "call": call, "error": None}, body)

    def predict_count(self) -> int:
        """Returns the count after the last answer that has a collect, or 0 if all such answers have arrived."""
        with self._lock:
            missing = (self._collect is not None) + sum(each.collect is not None for each in self._unsent)
            return missing and self.count + missing

    def count_unsent_bytes(self) -> int:
        with self._lock:
            return sum(len(each.body) for each in self._unsent)

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Writes a child's messages. A guest's decoded results cross a network, so they can be sent during its next job.

The child loads this file before it imports PyTorch, so it imports only the standard library.
"""

from __future__ import annotations

import collections
import contextlib
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from ..protocol import messages

MAX_BACKLOG_BYTES = 512 << 20
HEARTBEAT_SECONDS = 2.0
MIN_CPU_SECONDS = 0.1  # A starting guest uses this much CPU time between two heartbeats, as in stalls.py.


class _Frame(NamedTuple):
    message: Mapping[str, Any]
    payload: bytes = b""
    is_control: bool = False


class Sender:
    """Any thread may use it. Deferred messages keep their order, and all others overtake them.

    It copies a payload that must wait, because that may be the memory of a tensor into which a later node writes.
    """

    def __init__(self, write: Callable[[Mapping[str, Any], bytes, bool], None]) -> None:
        """write is channel.send for the child's pipe."""
        self.is_ready = False  # It is set after the message "ready" has been sent.
        self._write = write
        self._changed = threading.Condition()  # It guards the following fields.
        self._backlog_job: int | None = None  # While it is set, only the thread of _write_backlog writes.
        self._backlog: collections.deque[_Frame] = collections.deque()
        self._backlog_bytes = 0
        self._urgent: collections.deque[_Frame] = collections.deque()

    def send(self, message: Mapping[str, Any], payload: bytes = b"", is_control: bool = False) -> None:
        with self._changed:
            if self._backlog_job is None:
                self._write(message, payload, is_control)
            else:
                self._urgent.append(_Frame(message, bytes(payload), is_control))

    def send_heartbeats(self) -> None:
        """Returns only when the pipe is closed. During the start, a heartbeat shows that the guest uses CPU time."""
        heartbeat: messages.Heartbeat = {"type": "heartbeat"}
        reported_seconds = 0.0
        with contextlib.suppress(OSError, ValueError):
            while True:
                time.sleep(HEARTBEAT_SECONDS)
                cpu_seconds = time.process_time()
                if self.is_ready or cpu_seconds - reported_seconds >= MIN_CPU_SECONDS:
                    reported_seconds = cpu_seconds
                    self.send(heartbeat)

    def defer(self, message: messages.AboutJob, payload: bytes = b"") -> None:
        """Sends a message in the background. It first waits while the backlog is full, or is an earlier job's."""
        with self._changed:
            while self._backlog_job not in (None, message["id"]) or self._backlog_bytes >= MAX_BACKLOG_BYTES:
                self._changed.wait()
            self._backlog.append(_Frame(message, bytes(payload)))
            self._backlog_bytes += len(payload)
            if self._backlog_job is None:
                self._backlog_job = message["id"]
                threading.Thread(target=self._write_backlog, daemon=True).start()

    def end_job(self, end: messages.End) -> None:
        """Sends a job's end after its deferred messages. If there are any, it first reports that the GPU is free."""
        with self._changed:
            if self._backlog_job != end["id"]:
                self.send(end)
                return
            if end["failure"] is None:
                computed: messages.Computed = {"type": "computed", "id": end["id"]}
                self.send(computed)
            self._backlog.append(_Frame(end))

    def _write_backlog(self) -> None:
        """Ends the process after an error, because it could send nothing else."""
        try:
            while frame := self._take_frame():
                self._write(*frame)
        except Exception:
            print(traceback.format_exc(), file=sys.stderr, flush=True)
            os._exit(1)

    def _take_frame(self) -> _Frame | None:
        with self._changed:
            if self._urgent:
                return self._urgent.popleft()
            self._changed.notify_all()
            if not self._backlog:
                self._backlog_job = None
                return None
            self._backlog_bytes -= len(self._backlog[0].payload)
            return self._backlog.popleft()

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The connection to one guest child on another PC, whose agent has started it."""

from __future__ import annotations

import contextlib
import logging
import queue
import sys
import threading
from collections.abc import Callable, Mapping
from typing import Any

from ...endpoint.guest import Stream
from ..core import failures
from ..protocol import channel, guest, messages
from . import loader_host

log = logging.getLogger("distorch")

LOST = failures.Failure("connection", "the connection to that PC has ended", "")
# These are by the code with which an agent ends a stream. Any other code is a fault.
INTERRUPTIONS = {
    "paused": failures.Failure("paused", "that PC is paused", ""),
    "gpu_needed": failures.Failure("connection", "the cluster needs that GPU for other work", ""),
    "replaced": LOST,
    "stalled": LOST,
}


class Link:
    """Any thread may use it. The callbacks run on its own thread, and on_close is the last one."""

    def __init__(
        self, stream: Stream, on_message: Callable[[Link, messages.FromChild, bytes], None], on_close: Callable[[Link], None]
    ) -> None:
        self.sources: messages.Sources | None = None  # It is set when the guest is ready.
        self.failure: failures.Failure | None = None  # It is set when the connection has ended.
        self._job: messages.GuestJob | None = None  # The guest may only report about this job, until its end.
        self._report_count = 0
        self._is_reply_sent = threading.Event()  # A guest asks for one draw at a time.
        self._is_reply_sent.set()
        self._stream = stream
        self._on_message = on_message
        self._on_close = on_close
        self._inputs: frozenset[str] = frozenset()  # The digests of the data that it has kept from its latest job.
        self._outbox: queue.SimpleQueue[tuple[Mapping[str, Any], bytes] | None] = queue.SimpleQueue()
        self._outbox.put((_make_hello(), b""))
        for function in (self._write, self._read):
            threading.Thread(target=function, name="distorch-lookahead-guest", daemon=True).start()

    def send(self, message: messages.ToChild, payload: bytes = b"") -> None:
        self._outbox.put((message, payload))

    def send_job(self, job: messages.GuestJob, inputs: Mapping[str, bytes]) -> None:
        """inputs are by the digests of their content."""
        self._job = job
        self._report_count = 0
        for digest in inputs.keys() - self._inputs:
            self.send({"type": "input", "digest": digest}, inputs[digest])
        self._inputs = frozenset(inputs)
        self._outbox.put(({**job, "inputs": sorted(inputs)}, b""))

    def close(self) -> None:
        """The agent ends the guest when the stream ends."""
        self._stream.close()

    def _write(self) -> None:
        with contextlib.suppress(OSError, ValueError):  # _read reports the end.
            while item := self._outbox.get():
                if item[0]["type"] == "reply":
                    self._is_reply_sent.set()
                channel.send(self._stream.writer, *item)
                del item  # frees the payload

    def _read(self) -> None:
        failure = LOST
        try:
            while (failure_or_none := self._receive()) is None:
                pass
            failure = failure_or_none
        except (EOFError, OSError):
            pass
        except Exception as error:  # Another PC may send anything.
            log.debug("distorch: cannot read a guest child's message", exc_info=True)
            failure = failures.Failure(failures.PROCESS, "that PC has sent a malformed message", repr(error))
        self.failure = failure
        self._outbox.put(None)
        self._stream.close()
        self._on_close(self)

    def _receive(self) -> failures.Failure | None:
        """Handles one message. Returns the cause if it is the last one."""
        is_control, message, payload = channel.receive_frame(self._stream.reader)
        kind = message["type"]
        if is_control:
            return INTERRUPTIONS.get(message["code"]) or _describe_exit(message)
        if kind == "failed":
            return failures.parse_failure({**message, "stage": failures.START, "summary": "ComfyUI's code cannot start there"})
        if kind == "ready" and self.sources is None:
            self.sources = _parse_sources(message["sources"])
        elif kind != "abort":
            self._check(message)
            self._on_message(self, message, payload)
        return None

    def _check(self, message: dict[str, Any]) -> None:
        job = self._job
        kind = message["type"]
        if job is None or kind != "draw" and (kind not in guest.REPORTS or message["id"] != job["id"]):
            raise guest.Refused("a message is not about the running job")
        if kind == "draw":
            if not self._is_reply_sent.is_set():
                raise guest.Refused("it asks for random numbers without reading them")
            self._is_reply_sent.clear()
            return
        guest.check_report(message, job["prompt"])
        self._report_count += kind not in ("active", "progress")
        if self._report_count > guest.MAX_REPORTS:
            raise guest.Refused("a job has too many results")
        if kind == "end":
            self._job = None
            if message["failure"] is not None:  # The guest has kept no data of a refused job.
                self._inputs = frozenset()


def _make_hello() -> messages.Hello:
    fast = getattr(sys.modules["comfy.cli_args"].args, "fast", None) or ()
    return {
        "type": "hello",
        "flags": sorted(loader_host.read_flags().intersection(guest.PRECISION_FLAGS)),
        "fast": sorted(str(getattr(feature, "value", feature)) for feature in fast),
    }


def _parse_sources(fields: Mapping[str, Any]) -> messages.Sources:
    return {
        "comfyui": str(fields["comfyui"]),
        "version": str(fields["version"])[:32],
        "distorch": str(fields["distorch"]),
        "device": str(fields["device"]),
        "classes": dict(fields["classes"]),
    }


def _describe_exit(message: Mapping[str, Any]) -> failures.Failure:
    error = f"exit code {int(message.get('exit_code') or 0)}" if message["code"] == "exited" else str(message["code"])[:32]
    return failures.Failure(failures.PROCESS, "the process with ComfyUI's code has ended there (see its log)", error)

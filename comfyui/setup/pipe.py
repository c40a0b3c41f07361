# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Exchanges JSON lines with one process of the setup manager.

The manager exits when its standard input closes. That also covers ComfyUI-Manager's restart by execv, which sends no
signal but closes the pipe.
"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import json
import logging
import queue
import subprocess
import threading
from typing import IO, Any

from ..comfy_internals.host import job_object
from . import program
from .program import Crash
from .screens import Screen

log = logging.getLogger("distorch")

REPLY_SECONDS = 60
EXIT_SECONDS = 10.0
MAX_LINE_BYTES = 1 << 20
LOG_LINES = 60


@dataclasses.dataclass(frozen=True)
class Reply:
    screen: Screen
    role: str = ""
    connection: str = dataclasses.field(default="", repr=False)
    pairings: int = 0
    error: str = ""
    data_dir: str = ""


def parse_reply(line: bytes) -> Reply | None:
    """Returns None if the line is not a reply."""
    try:
        found = json.loads(line)
        screen = found["screen"]
        if not (screen["state"] and all(action["id"] for action in screen["actions"])):
            return None
        texts = {name: str(found.get(name) or "") for name in ("role", "connection", "error", "data_dir")}
        return Reply(screen, pairings=int(found.get("pairings") or 0), **texts)
    except (KeyError, TypeError, ValueError):
        return None


class Manager:
    """One thread may use it. The pipes have their own threads, so that a process that hangs cannot block the caller."""

    def __init__(self, path: str, greeting: dict[str, Any]) -> None:
        """Starts the program at path, or raises SetupError."""
        try:
            self._process = subprocess.Popen(
                [path, "setup", "--pipe"],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                env=program.make_environment(),
                creationflags=job_object.CREATION_FLAGS,
            )
        except OSError as e:
            raise program.explain_os_error(e, path) from None
        self._close_job = job_object.add_process(self._process)
        self._requests: queue.SimpleQueue[dict[str, Any] | None] = queue.SimpleQueue()  # None closes the pipe
        self._replies: queue.SimpleQueue[bytes] = queue.SimpleQueue()  # b"" is the end
        self._output: collections.deque[str] = collections.deque(maxlen=LOG_LINES)
        self._has_all_output = threading.Event()
        self._requests.put(greeting)
        for target, pipe in (
            (self._write, self._process.stdin),
            (self._read, self._process.stdout),
            (self._read_log, self._process.stderr),
        ):
            threading.Thread(target=target, args=(pipe,), name="distorch-setup-pipe", daemon=True).start()

    def ask(self, action: str = "", value: str = "") -> Reply:
        """Returns the reply to an action, or the current state for "". It ends the process before it raises Crash."""
        self._requests.put({"action": action, "value": value})
        line = self._await_line()
        if line and (reply := parse_reply(line)):
            return reply
        if line != b"":
            self._process.kill()
        self.close()
        self._close_job()
        self._has_all_output.wait(1)
        output = list(self._output)
        if output:
            log.warning("distorch: the last output of the setup manager:\n%s", "\n".join(output))
        if line is None:
            raise Crash(f"distorch did not answer for {REPLY_SECONDS} s.")
        if line:
            raise Crash("distorch sent an answer that this node pack cannot read.")
        raise Crash(
            f"distorch stopped with exit code {self._process.returncode}" + (f": {output[-1][:300]}" if output else ".")
        )

    def close(self) -> None:
        """Ends the process. The job object stays open, because Windows can delete the program only after its exit."""
        self._requests.put(None)
        try:
            self._process.wait(EXIT_SECONDS)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()

    def _await_line(self) -> bytes | None:
        """Returns None at the timeout. It counts short waits, because the clock of Windows advances during sleep."""
        for _ in range(REPLY_SECONDS):
            with contextlib.suppress(queue.Empty):
                return self._replies.get(timeout=1)
        return None

    def _write(self, pipe: IO[bytes]) -> None:
        with contextlib.suppress(OSError), pipe:  # _read reports the exit
            while (request := self._requests.get()) is not None:
                pipe.write(json.dumps(request).encode() + b"\n")
                pipe.flush()

    def _read(self, pipe: IO[bytes]) -> None:
        with contextlib.suppress(OSError), pipe:
            while line := pipe.readline(MAX_LINE_BYTES):
                self._replies.put(line)
        self._replies.put(b"")

    def _read_log(self, pipe: IO[bytes]) -> None:
        with contextlib.suppress(OSError), pipe:
            while line := pipe.readline(MAX_LINE_BYTES):
                if text := program.redact(line)[:1000]:
                    self._output.append(text)
                    log.debug("distorch: %s", text)
        self._has_all_output.set()

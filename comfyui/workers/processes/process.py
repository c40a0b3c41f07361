# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Starts, feeds and ends one child process. Only await_exit blocks on the child."""

from __future__ import annotations

import collections
import contextlib
import os
import queue
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Mapping
from typing import IO, Any

import psutil

from ...cluster import connection
from ...cluster.endpoint import machine
from ...comfy_internals.host import job_object
from ...comfy_internals.host.running_prompt import CHILD_VARIABLE
from ...setup import visibility
from ..protocol import channel, gpu_choice, messages

PROGRAM = os.path.normpath(os.path.join(os.path.abspath(__file__), "../../../lookahead/child/program.py"))
# A child's environment. Libraries must not contact their makers, and a child cannot find out which nodes are local.
VARIABLES = {
    CHILD_VARIABLE: "1",
    connection.VARIABLE: "",
    machine.VARIABLE: "none",
    "HF_HUB_OFFLINE": "1",
    "HF_HUB_DISABLE_XET": "1",
    "ORT_DISABLE_TELEMETRY": "1",
}
# PyTorch would start a compiler for some operations. A guest's agent sets this variable too.
NO_COMPILERS = {"TORCH_DISABLE_NATIVE_JIT": "1"}
MAX_OUTPUT_LINES = 200
MAX_LINE_BYTES = 1000
LISTING_SECONDS = 10.0  # Finding a child's descendants reads all processes of the PC, so it is done only this often.
COLOUR_CODE = re.compile(r"\x1b\[[0-9;]*m")


class Child:
    """on_message is called on a thread of this object, and on_exit once after its last call."""

    def __init__(
        self,
        setup: messages.Setup,
        folder: str,
        on_message: Callable[[Child, messages.FromChild, bytes], None],
        on_exit: Callable[[Child, int], None],
        program: str = PROGRAM,
    ):
        """The child's scratch folder is made inside folder. On Linux the child ends with the thread that calls this."""
        os.makedirs(folder, exist_ok=True)
        self._scratch = tempfile.mkdtemp(prefix="distorch-child-", dir=folder)
        environment = dict(os.environ)
        self._process = subprocess.Popen(
            [sys.executable, "-B", *(["-s"] if sys.flags.no_user_site else []), program],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env=_make_environment(environment, setup["gpu"]),
            creationflags=job_object.CREATION_FLAGS,
        )
        self._close_job = job_object.add_process(self._process)
        self.start_time = time.monotonic()
        self.gpu = ""  # That of its latest job.
        self.has_job = False  # The receiver of its messages clears it.
        self.awaits_comfyui = False
        self._is_starting = True
        self._descendant_seconds = 0.0
        self._next_listing = 0.0
        self._on_message = on_message
        self._on_exit = on_exit
        self._inputs: frozenset[str] = frozenset()  # the digests of the data that it has kept from its latest job
        self._outbox: queue.SimpleQueue[tuple[messages.Setup | messages.ToChild, bytes] | None] = queue.SimpleQueue()
        self._output: collections.deque[str] = collections.deque(maxlen=MAX_OUTPUT_LINES)
        self._log_reader = _start_thread(self._read_log, self._process.stderr)
        _start_thread(self._write, self._process.stdin)
        _start_thread(self._read, self._process.stdout)
        self._outbox.put(({**setup, "scratch": self._scratch, "environment": environment}, b""))

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def output(self) -> list[str]:
        """The last lines that it has printed since the end of its latest job."""
        return list(self._output.copy())

    def read_cpu_seconds(self) -> float | None:
        """Returns the CPU time of the child and of its descendants, or None if it cannot be read.

        Those are its compilers. In a virtual environment on Windows, the started program is only a launcher, and the
        child's Python is a descendant too.
        """
        try:
            process = psutil.Process(self.pid)
            if (self.has_job or self._is_starting) and time.monotonic() >= self._next_listing:
                self._next_listing = time.monotonic() + LISTING_SECONDS
                self._descendant_seconds = sum(map(_read_cpu_seconds, process.children(recursive=True)))
            return _read_cpu_seconds(process) + self._descendant_seconds
        except psutil.Error:  # One of them has ended.
            return None

    def send(self, message: messages.ToChild, payload: bytes = b"") -> None:
        if message["type"] == "reply":
            self.awaits_comfyui = False
        self._outbox.put((message, payload))

    def send_job(self, request: messages.JobRequest, inputs: Mapping[str, bytes]) -> None:
        """inputs are by the digests of their content."""
        for digest in inputs.keys() - self._inputs:
            self.send({"type": "input", "digest": digest}, inputs[digest])
        self._inputs = frozenset(inputs)
        self.has_job = True
        self.send({**request, "inputs": sorted(inputs)})

    def cancel(self, job_id: int) -> None:
        self.send({"type": "cancel", "id": job_id})

    def stop(self) -> None:
        self._process.kill()

    def await_exit(self, seconds: float) -> None:
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(seconds)

    def _pass_on(self, message: messages.FromChild, payload: bytes) -> None:
        if message["type"] == "ready":
            self._is_starting = False
        elif message["type"] in ("draw", "rows"):
            self.awaits_comfyui = True
        elif message["type"] == "end":
            self.awaits_comfyui = False
            self._output.clear()  # a later crash must not get the traceback of this job
        self._on_message(self, message, payload)

    def _write(self, pipe: IO[bytes]) -> None:
        with contextlib.suppress(OSError), pipe:  # _read reports the child's end
            while item := self._outbox.get():
                channel.send(pipe, *item)
                del item  # frees the payload

    def _read_log(self, pipe: IO[bytes]) -> None:
        with pipe:
            while line := pipe.readline(MAX_LINE_BYTES):
                if line.strip():
                    self._output.append(COLOUR_CODE.sub("", line.decode(errors="replace")).rstrip())

    def _read(self, pipe: IO[bytes]) -> None:
        try:
            with contextlib.suppress(EOFError, OSError, ValueError), pipe:
                while True:
                    self._pass_on(*channel.receive(pipe))
            # Killing a process that is ending would hide its exit code.
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(1)
        finally:
            self._process.kill()
            self._outbox.put(None)
            code = self._process.wait()
            self._close_job()
            shutil.rmtree(self._scratch, ignore_errors=True)
            self._log_reader.join(1)
            self._on_exit(self, code)


def _read_cpu_seconds(process: psutil.Process) -> float:
    times = process.cpu_times()
    return float(times.user + times.system)


def _make_environment(own: Mapping[str, str], gpu: messages.Device | None) -> dict[str, str]:
    """A GPU's number is that of the agent, which also sees the GPUs that ComfyUI hides from itself."""
    if gpu is None:
        return {**own, **VARIABLES, **NO_COMPILERS}
    environment = {**visibility.widen(own), **VARIABLES}
    gpu_choice.select(gpu, environment)
    return environment


def _start_thread(function: Callable[[Any], None], pipe: IO[bytes] | None) -> threading.Thread:
    thread = threading.Thread(target=function, args=(pipe,), name="distorch-lookahead-pipe", daemon=True)
    thread.start()
    return thread

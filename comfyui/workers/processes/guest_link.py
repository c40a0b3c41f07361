# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The connection to one guest on another PC, whose agent has started it."""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import math
import queue
import sys
import threading
from collections.abc import Callable, Mapping
from typing import Any

import comfy.model_management

from ...cluster.endpoint.guest import Stream
from ...scheduler.reasons import Reason
from ...scheduler.retries import failures
from ..planning import loader_host
from ..protocol import channel, gpu_choice, guest, messages

log = logging.getLogger("distorch")

LOST = failures.Failure("connection", "the connection to that PC has ended", "")
LOW_RAM = failures.Failure(failures.RAM, "that PC is short of RAM", "")
# These are by the code with which an agent ends a stream. Any other code is a fault.
INTERRUPTIONS = {
    "paused": failures.Failure("paused", "that PC is paused", ""),
    "gpu_needed": failures.Failure("connection", "the cluster needs that GPU for other work", ""),
    "low_ram": LOW_RAM,
    "replaced": LOST,
    "stalled": LOST,
}
FULL_GPU = "other programs hold the memory of its GPU. Close them"
MAX_LAYER_CHARACTERS = 100
MAX_CODE_CHARACTERS = 64
DELIVERY_REPORTS = ("part", "node", "end")  # Only these may follow a job's "computed".


@dataclasses.dataclass
class _OpenJob:
    """A job whose end the guest has not reported."""

    request: messages.GuestJob
    report_count: int = 0
    is_computed: bool = False


class Link:
    """Any thread may use it. The callbacks run on its own thread, and on_close is the last one."""

    def __init__(
        self,
        stream: Stream,
        on_message: Callable[[Link, messages.FromChild, bytes], None],
        on_close: Callable[[Link], None],
    ) -> None:
        self.sources: messages.Sources | None = None  # It is set when the guest is ready.
        self.failure: failures.Failure | None = None  # It is set when the connection has ended.
        self.message_count = 0  # It includes the heartbeats.
        self._jobs: dict[int, _OpenJob] = {}  # By id. The guest may only report about these.
        self._is_reply_sent = threading.Event()  # A guest asks for one draw at a time.
        self._is_reply_sent.set()
        self._stream = stream
        self._on_message = on_message
        self._on_close = on_close
        self.inputs: frozenset[str] = frozenset()  # The digests of the data that it has kept from its latest job.
        self._outbox: queue.SimpleQueue[tuple[Mapping[str, Any], bytes] | None] = queue.SimpleQueue()
        self._outbox.put((_make_hello(), b""))
        for function in (self._write, self._read):
            threading.Thread(target=function, name="distorch-lookahead-guest", daemon=True).start()

    def send(self, message: messages.ToChild, payload: bytes = b"") -> None:
        self._outbox.put((message, payload))

    def send_job(self, job: messages.GuestJob, inputs: Mapping[str, bytes]) -> None:
        """inputs are by the digests of their content."""
        self._jobs[job["id"]] = _OpenJob(job)
        for digest in inputs.keys() - self.inputs:
            self.send({"type": "input", "digest": digest}, inputs[digest])
        self.inputs = frozenset(inputs)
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
            log.debug("distorch: cannot read a guest's message", exc_info=True)
            failure = failures.Failure(failures.PROCESS, "that PC has sent a malformed message", repr(error))
        self.failure = failure
        self._outbox.put(None)
        self._stream.close()
        self._on_close(self)

    def _receive(self) -> failures.Failure | None:
        """Handles one message. Returns the cause if it is the last one."""
        is_control, message, payload = channel.receive_frame(self._stream.reader)
        self.message_count += 1
        kind = message["type"]
        if is_control:
            return INTERRUPTIONS.get(message["code"]) or _describe_exit(message)
        if kind == "failed":
            return _describe_failed_start(message)
        if kind == "ready" and self.sources is None:
            self.sources = _parse_sources(message["sources"])
        elif kind == "draw":
            self._check_draw()
            self._on_message(self, message, payload)
        elif kind == "checked":
            self._on_message(self, _parse_check(message), b"")
        elif kind != "heartbeat":
            self._check_report(message)
            self._on_message(self, message, payload)
        return None

    def _check_draw(self) -> None:
        if all(job.is_computed for job in list(self._jobs.values())):
            raise guest.Refused("it asks for random numbers without a running job")
        if not self._is_reply_sent.is_set():
            raise guest.Refused("it asks for random numbers without reading them")
        self._is_reply_sent.clear()

    def _check_report(self, message: dict[str, Any]) -> None:
        kind = message["type"]
        job = self._jobs.get(message["id"]) if kind in guest.REPORTS else None
        if job is None or job.is_computed and kind not in DELIVERY_REPORTS:
            raise guest.Refused("a message is not about a running job")
        guest.check_report(message, job.request["prompt"])
        job.report_count += kind not in ("active", "progress", "step", "rows")
        if job.report_count > guest.MAX_REPORTS:
            raise guest.Refused("a job has too many results")
        if kind == "computed":
            if any(other.is_computed for other in list(self._jobs.values())):
                raise guest.Refused("it withholds the results of two jobs")
            job.is_computed = True
        elif kind == "end":
            del self._jobs[message["id"]]
            if message["failure"] is not None:  # The guest has kept no data of a refused job.
                self.inputs = frozenset()


def _make_hello() -> messages.Hello:
    fast = getattr(sys.modules["comfy.cli_args"].args, "fast", None) or ()
    return {
        "type": "hello",
        "kind": gpu_choice.find_kind(comfy.model_management.get_torch_device().type),
        "flags": sorted(loader_host.read_flags().intersection(guest.PRECISION_FLAGS)),
        "fast": sorted(str(getattr(feature, "value", feature)) for feature in fast),
    }


def _parse_sources(fields: Mapping[str, Any]) -> messages.Sources:
    return {
        "comfyui": str(fields["comfyui"]),
        "version": str(fields["version"])[:32],
        "distorch": str(fields["distorch"]),
        "classes": dict(fields["classes"]),
        "follows_rule": fields.get("follows_rule") is True,
        "allows_all_nodes": fields.get("allows_all_nodes") is True,
    }


def _parse_check(fields: Mapping[str, Any]) -> messages.KernelsChecked:
    fault: messages.KernelFault | None = None
    if (given := fields["fault"]) is not None:
        is_finite = given["error"] is not None and math.isfinite(given["error"])
        layer = str(given["layer"])[:MAX_LAYER_CHARACTERS]
        fault = {"layer": layer, "error": float(given["error"]) if is_finite else None}
    code = str(fields["code"])[:MAX_CODE_CHARACTERS]
    return {"type": "checked", "id": int(fields["id"]), "code": code, "fault": fault}


def _describe_failed_start(message: Mapping[str, Any]) -> failures.Failure:
    """A guest that is starting has no model yet, so a lack of GPU memory is due to other programs."""
    is_full = "out of memory" in message["error"]
    summary = FULL_GPU if is_full else "ComfyUI's code cannot start there"
    return failures.parse_failure({**message, "stage": failures.START, "summary": summary})


def _describe_exit(message: Mapping[str, Any]) -> failures.Failure:
    """An agent reports a negative exit code for any signal."""
    code = int(message.get("exit_code") or 0)
    error = "a signal has ended it, for example for lack of RAM" if code < 0 else Reason.CHILD_EXIT_CODE(code=code)
    error = error if message["code"] == "exited" else str(message["code"])[:32]
    return failures.Failure(failures.PROCESS, "its child process has crashed", f"{error} (see distorch's log there)")

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Sends the results of a job's whole calls to the parent."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import itertools
from collections.abc import Callable, Iterator
from typing import Any

from ... import boundary
from ...forwards import call_cache
from ...forwards.call_cache import Call
from ...host import values
from ...prompts import graph
from ...remote import Request
from ..calls import keys, results
from ..calls.description import NoKey
from ..protocol import messages
from . import row_server
from .direct_calls import DirectCalls, TiledFallback, check_finite
from .pipe_client import Withheld
from .step_sender import StepSender

MAX_WHOLE_BYTES = 32 << 20  # A result of this size has one part. Only such a result is kept for later jobs.
PART_BYTES = 2 << 20  # A part stays in the CPU's cache. The messages of a guest's next job wait for one part.

Report = Callable[[messages.AboutJob, bytes], None]


@dataclasses.dataclass
class _RunningCall:
    obstacle: str  # Why it has no result. It completes "because of".
    replaces_answers: bool = False  # ComfyUI needs no answers to its forwards.
    last_request: Request | None = None


class CallRecorder:
    """The thread that executes nodes uses it. Any thread may call note_forward."""

    def __init__(
        self,
        call_keys: keys.Keys,
        report: Report,
        direct: DirectCalls | None,
        defer: Report | None,
        exchange_rows: Callable[[int, bytes], bytes],
    ) -> None:
        """direct is None in a child whose models are on the cluster. defer sends decoded results in the background."""
        self._exchange_rows = exchange_rows
        self.steps = StepSender(report)
        self._keys = call_keys
        self._direct = direct
        self._report = report
        self._defer = defer
        self._job: messages.JobRequest | None = None  # It is set while a node runs whose calls are recorded.
        self._node = ""
        self._call: _RunningCall | None = None
        self._replayed_job = 0  # The id of the latest job that has needed a replay.

    @contextlib.contextmanager
    def running_node(self, job: messages.JobRequest, node: str) -> Iterator[None]:
        numbers = itertools.count()
        self._job = job if job["caches_calls"] else None
        self._node = node
        try:
            with call_cache.handling((lambda call: self._record(job, next(numbers), call)) if self._job else None):
                yield
        finally:
            self._job = None

    def note_forward(self, request: Request) -> bool:
        """Returns whether ComfyUI gets the result of the forward's whole call instead of its answer."""
        job = self._job
        call = self._call
        if job is None:
            return False
        if call is None:
            name = graph.describe_node(job["original"], self._node) if self._node in job["original"] else "a node"
            is_on = boundary.is_on(boundary.Feature.WHOLE_CALLS)
            self._require_replay(job, f"{name}, which calls a model directly" if is_on else "a change in this ComfyUI")
            return False
        if call.obstacle:
            self._require_replay(job, call.obstacle)
        if call.last_request is None or request.of.routing.is_sampling:
            call.last_request = request
        return call.replaces_answers

    def _require_replay(self, job: messages.JobRequest, reason: str) -> None:
        if self._replayed_job != job["id"]:
            self._replayed_job = job["id"]
            self._report({"type": "replay", "id": job["id"], "reason": reason}, b"")

    def _record(self, job: messages.JobRequest, number: int, call: Call) -> Any:
        is_reusable = self._node not in job["sampled"]
        is_decoding = call.method != keys.SAMPLING and not is_reusable
        key = keys.Key("", "")
        running = _RunningCall("")
        if not (is_decoding and job["expects_replay"]):
            try:
                key = self._keys.compute(call)
                running.replaces_answers = is_decoding
            except NoKey as error:
                running.obstacle = str(error)
        state: messages.CallState = {
            "type": "call",
            "id": job["id"],
            "node": self._node,
            "number": number,
            "key": key.whole,
            "data_key": key.data,
            "has_ended": False,
        }
        if self._direct is not None and running.obstacle:
            self._require_replay(job, running.obstacle)
            raise RuntimeError(f"a call has no key, because of {running.obstacle}")
        if job["serves_rows"] and self._direct is not None and call.method == keys.SAMPLING:
            with self._direct.running(call.method, key.traced_options) as check:
                row_server.serve(call, key, functools.partial(self._exchange_rows, job["id"]), check, job["warms_up"])
        self._report(state, b"")
        self._call = running
        try:
            guard = self._direct.running(call.method, key.traced_options) if self._direct else contextlib.nullcontext()
            with self.steps.sending(job["id"], self._node, number) as on_step, guard:
                value, result = results.capture(call, key, on_step) if key.whole else (call.run(), None)
        except TiledFallback as error:
            if self._node not in job["final"] or self._node in job["returned"]:
                raise
            self._report({"type": "discarded", "id": job["id"], "reason": str(error)}, b"")
            self._report({**state, "key": "", "has_ended": True}, b"")
            raise Withheld from None
        finally:
            self._call = None
        if self._direct is not None and result is not None:
            check_finite(result["value"])
        has_result = False
        defer = self._defer if is_decoding else None
        report = defer or self._report
        # Without a request, a relaying child has computed it on ComfyUI's GPU with a small model of its own.
        if result is not None and (self._direct is not None or running.last_request is not None):
            if obstacle := self._complete(call, key, result, running.last_request):
                self._require_replay(job, obstacle)
            else:
                name = messages.name_result(key.whole, self._node, number, is_reusable)
                send_in_parts(report, job["id"], name, result, is_reusable, is_deferred=defer is not None)
                has_result = True
        report({**state, "key": key.whole if has_result else "", "has_ended": True}, b"")
        return value

    def _complete(self, call: Call, key: keys.Key, result: results.Result, request: Request | None) -> str:
        """Adds a sampling's report. Returns why ComfyUI may not skip the call, or ""."""
        if call.method == keys.SAMPLING:
            result["report"] = _describe_sampling(request)
            try:
                if self._keys.compute(call).whole != key.whole:  # Skipping it would change ComfyUI's next sampling.
                    return "a patch that keeps state between samplings"
            except NoKey as error:
                return str(error)
        return "" if values.is_data(result) else "a result that is not plain data"


def _describe_sampling(request: Request | None) -> dict[str, Any]:
    """request is the sampling's last forward, or None if it has used no deployment."""
    if request is None:
        return {"deployment": "", "workload": {}, "steps": 0, "notices": []}
    return {
        "deployment": request.target.part,
        "workload": dict(request.target.needed),
        "steps": int(request.of.headers.get("Distorch-Steps", 0)),
        "notices": list(request.of.notices),
    }


def send_in_parts(
    report: Report, job_id: int, name: str, value: Any, is_reusable: bool = False, is_deferred: bool = False
) -> int:
    """Returns the bytes that it has sent. A payload may be a tensor's memory, so report must copy one that it keeps."""
    size = values.count_bytes(value)
    message = messages.ResultPart(
        type="part", id=job_id, name=name, size=size, number=0, is_last=False, is_reusable=is_reusable
    )
    part_bytes = size if size <= MAX_WHOLE_BYTES and not is_deferred else PART_BYTES
    values.write(value, _PartWriter(report, message, part_bytes))  # type: ignore[arg-type]
    return size


class _PartWriter:
    """A file for values.write that sends its content in parts. A part that lies within one tensor needs no copy."""

    def __init__(self, report: Report, message: messages.ResultPart, part_bytes: int) -> None:
        self._report = report
        self._message = message
        self._part_bytes = part_bytes
        self._unsent_bytes = message["size"]
        self._part = bytearray()

    def write(self, data: Any) -> None:
        view = memoryview(data)
        while view:
            space = min(self._part_bytes, self._unsent_bytes) - len(self._part)
            piece = view[:space]
            view = view[space:]
            if len(piece) == space and not self._part:
                self._send(piece)
                continue
            self._part += piece
            if len(piece) == space:
                self._send(self._part)
                self._part = bytearray()

    def _send(self, part: Any) -> None:
        self._unsent_bytes -= len(part)
        self._report({**self._message, "is_last": not self._unsent_bytes}, part)
        self._message["number"] += 1

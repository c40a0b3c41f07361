# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The client of a child process. It sends its requests through the pipe to relay.py."""

from __future__ import annotations

import concurrent.futures
import contextlib
import io
import itertools
from collections.abc import Callable, Iterator
from typing import Any

import comfy.model_management
import torch

from ...client import Call, Client
from ...connection import Connection
from ...errors import ClusterError, Unreachable
from ...forwards.forward_cache import Send
from ...host import interrupt
from ...recording.deployment import RecordedForward
from ...remote import Request
from ..protocol import messages, payload
from ..protocol.channel import MAX_PAYLOAD_BYTES
from ..protocol.messages import BRANCH_HEADER, KEY_HEADER, UNSTORED_HEADER, WITHHOLD_HEADER
from .noise import Drawn

MAX_FINAL_NODES = 256  # that are remembered


class Withheld(Exception):
    """Ends a final node, because ComfyUI has stored the answer to its only forward, or will run it itself."""


class Questions:
    """The messages of a child that wait for a reply. Any thread may use it."""

    def __init__(self, send: Callable[[messages.FromChild, bytes], None]) -> None:
        self.numbers = itertools.count(1)
        self._send = send
        self._replies: dict[int, concurrent.futures.Future[tuple[messages.Reply, bytes]]] = {}

    def ask(
        self, request: messages.Request | messages.Draw | messages.RowsAnswer, data: bytes, call: Call
    ) -> tuple[messages.Reply, bytes]:
        number = request["call"]
        call.check()
        reply = self._replies[number] = concurrent.futures.Future()
        try:
            self._send(request, data)
            for _ in interrupt.until_done([reply]):
                if request["type"] == "rows":  # Only a cancellation ends such a job.
                    comfy.model_management.throw_exception_if_processing_interrupted()
                if call.cancelled.is_set():
                    self._send({"type": "abort", "call": number}, b"")
                    call.check()
            return reply.result()
        finally:
            del self._replies[number]

    def receive(self, reply: messages.Reply, data: bytes) -> None:
        if (waiting := self._replies.get(reply["call"])) and not waiting.done():
            waiting.set_result((reply, data))

    def exchange_rows(self, job_id: int, answer: bytes) -> bytes:
        """Returns the rows of ComfyUI's next step."""
        return self.ask({"type": "rows", "id": job_id, "call": next(self.numbers)}, answer, Call())[1]

    def draw(self, function: str, shape: list[int], dtype: torch.dtype, start: torch.Tensor | int) -> Drawn:
        """Returns random numbers from ComfyUI's device. start is a generator's state or seed."""
        request: messages.Draw = {
            "type": "draw",
            "call": next(self.numbers),
            "function": function,
            "shape": shape,
            "seed": start if isinstance(start, int) else None,
            "dtype": str(dtype).removeprefix("torch."),
        }
        reply, answer = self.ask(request, b"" if isinstance(start, int) else start.numpy().tobytes(), Call())
        if error := reply["error"]:
            raise RuntimeError(error["text"])
        return Drawn(*payload.decode(answer))


class PipeClient(Client):
    def __init__(self, certificate: str, questions: Questions) -> None:
        super().__init__(Connection((("ComfyUI", 0),), certificate, "", "ComfyUI"))
        self.job_id = 0
        self.questions = questions

    def call(
        self,
        method: str,
        path: str,
        body: Any = b"",
        headers: dict[str, str] | None = None,
        timeout: float = 30,
        patience: float = 0,
        call: Call | None = None,
        read: Any = None,
    ) -> Any:
        data = b"".join(map(bytes, body())) if callable(body) else body
        if len(data) > MAX_PAYLOAD_BYTES:
            raise ClusterError(f"an upload of {len(data) >> 20} MiB is too large for sampling ahead", "unsupported")
        request: messages.Request = {
            "type": "request",
            "id": self.job_id,
            "call": next(self.questions.numbers),
            "method": method,
            "path": path,
            "headers": headers or {},
            "timeout": timeout,
            "patience": patience,
        }
        reply, answer = self.questions.ask(request, data, call or Call())
        if error := reply["error"]:
            raise (Unreachable if error["is_unreachable"] else ClusterError)(
                error["text"], error["code"], error["details"]
            )
        if WITHHOLD_HEADER in (headers or {}):
            raise Withheld
        return read(io.BytesIO(answer).readinto, len(answer)) if read else bytearray(answer)


def _describe_sizes(value: Any) -> Any:
    if isinstance(value, (dict, list, tuple)):
        return [_describe_sizes(item) for item in (value.values() if isinstance(value, dict) else value)]
    return value.shape if isinstance(value, torch.Tensor) else None


class Naming:
    """The forward_cache.Handler of a child. It gives each forward the key under which ComfyUI keeps its answer."""

    is_replaying = False

    def __init__(self, note_forward: Callable[[Request], bool] = lambda _: False) -> None:
        """note_forward returns whether ComfyUI gets the result of a node instead of a forward's answer."""
        self._note_forward = note_forward
        self._single_graphs: dict[str, str] = {}  # by final node: the digest of the only graph of its latest whole run
        self._expected = ""  # that digest, for the running node
        self._graphs: list[str] | None = None  # of the running node, if it is final

    @contextlib.contextmanager
    def running_final_node(self, name: str, inputs: dict[str, Any]) -> Iterator[None]:
        """Surrounds a node whose outputs the job does not need, such as a decoder.

        If the node made one forward before, it ends with that forward. A child would otherwise need three times a
        video's size in RAM, and delay its next job. If the node had further forwards this time, ComfyUI sends them at
        its turn.
        """
        graphs: list[str] = []
        name += repr(_describe_sizes(inputs))  # a longer list or batch has more forwards
        self._expected = self._single_graphs.pop(name, "")
        self._graphs = graphs
        try:
            with contextlib.suppress(Withheld):
                yield
        finally:
            self._graphs = None
        if len(graphs) == 1:
            self._single_graphs = dict([*self._single_graphs.items(), (name, graphs[0])][-MAX_FINAL_NODES:])

    def run(self, request: Request, send: Send) -> list[torch.Tensor]:
        branch = {BRANCH_HEADER: str(request.branch)} if request.of.routing.is_sampling else {}
        request.own_headers = {KEY_HEADER: request.identify(), **branch}
        if self._note_forward(request):
            request.own_headers[UNSTORED_HEADER] = "1"
        elif (graphs := self._graphs) is not None:
            graphs.append(request.graph.digest if isinstance(request, RecordedForward) else "")
            if self._expected and graphs == [self._expected]:
                request.own_headers[WITHHOLD_HEADER] = "1"
        return send()

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The messages of a worker that wait for ComfyUI's reply."""

from __future__ import annotations

import concurrent.futures
import itertools
from collections.abc import Callable

import comfy.model_management
import torch

from ...comfy_internals.host import interrupt
from ..protocol import messages, payload, shared_memory
from .noise import Drawn

Question = messages.Draw | messages.RowsAnswer | messages.MemoryOffer


class Questions:
    """Any thread may use it."""

    def __init__(self, send: Callable[[messages.FromChild, bytes], None]) -> None:
        self._numbers = itertools.count(1)
        self._send = send
        self._replies: dict[int, concurrent.futures.Future[tuple[messages.Reply, bytes]]] = {}

    def _ask(self, request: Question, data: bytes) -> tuple[messages.Reply, bytes]:
        number = request["call"]
        reply = self._replies[number] = concurrent.futures.Future()
        try:
            self._send(request, data)
            for _ in interrupt.until_done([reply]):
                if request["type"] == "rows":  # Only a cancellation ends such a job.
                    comfy.model_management.throw_exception_if_processing_interrupted()
            return reply.result()
        finally:
            del self._replies[number]

    def receive(self, reply: messages.Reply, data: bytes) -> None:
        if (waiting := self._replies.get(reply["call"])) and not waiting.done():
            waiting.set_result((reply, data))

    def exchange_rows(self, job_id: int, answer: bytes) -> bytes:
        """Returns the rows of ComfyUI's next step."""
        return self._ask({"type": "rows", "id": job_id, "call": next(self._numbers)}, answer)[1]

    def offer_memory(self, job_id: int, name: str, address: shared_memory.Address) -> bool:
        """Returns whether ComfyUI has mapped the shared memory for a result."""
        offer = messages.MemoryOffer(type="memory", id=job_id, call=next(self._numbers), name=name, address=address)
        return self._ask(offer, b"")[0]["error"] is None

    def draw(self, function: str, shape: list[int], dtype: torch.dtype, start: torch.Tensor | int) -> Drawn:
        """Returns random numbers from ComfyUI's device. start is a generator's state or seed."""
        request: messages.Draw = {
            "type": "draw",
            "call": next(self._numbers),
            "function": function,
            "shape": shape,
            "seed": start if isinstance(start, int) else None,
            "dtype": str(dtype).removeprefix("torch."),
        }
        reply, answer = self._ask(request, b"" if isinstance(start, int) else start.numpy().tobytes())
        if error := reply["error"]:
            raise RuntimeError(error["text"])
        return Drawn(*payload.decode(answer))

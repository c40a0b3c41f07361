# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Draws random numbers on ComfyUI's GPU for a worker. child/noise.py has the reason."""

from __future__ import annotations

import contextlib
import functools
import math
from collections.abc import Callable
from typing import Any

import torch

from ..hardware import memory
from ..protocol import messages, payload
from ..running.execution_thread import ExecutionThread

MAX_COUNT = 1 << 26  # The latent of a long video has a tenth as many values.
MAX_DIMENSIONS = 16
DTYPES = ("bfloat16", "float16", "float32", "float64")
MAX_KEPT_BYTES = 64 << 20  # A larger buffer is freed after its draw.

Send = Callable[[messages.Reply, bytes], None]


class Noise:
    """Draws into a buffer, because only ComfyUI's execution thread may allocate while dynamic VRAM is on."""

    def __init__(self, device: torch.device, execution_thread: ExecutionThread) -> None:
        self._device = device
        self._execution_thread = execution_thread
        self._idle_buffers: list[torch.Tensor] = []  # A draw takes one out. There is at most one for each child.

    def answer(self, request: messages.Draw, state: bytes, send: Send) -> None:
        """Any thread may call it. A draw that needs a new buffer waits for the end of ComfyUI's running step."""
        try:
            size = _count_bytes(request)
        except Exception as error:  # Another PC may send any values.
            send(*_describe_failure(request, error))
            return
        buffers = []  # Even one that is too small must be freed by the task.
        with contextlib.suppress(IndexError):
            buffers.append(self._idle_buffers.pop())
        task = functools.partial(self._draw_and_send, request, state, send, buffers)
        may_allocate = self._device.type == "cpu" or not memory.has_dynamic_vram()
        # MPS ends the process if two threads use it at once.
        if (buffers and len(buffers[0]) >= size or may_allocate) and self._device.type != "mps":
            task()
        else:
            self._execution_thread.submit(task)

    @functools.cached_property
    def _stream(self) -> Any:
        """On the default stream, a draw would wait for the kernels of ComfyUI's running step."""
        return getattr(torch, self._device.type).Stream(self._device)

    def _draw_and_send(self, request: messages.Draw, state: bytes, send: Send, buffers: list[torch.Tensor]) -> None:
        try:
            has_streams = self._device.type in ("cuda", "xpu")
            with getattr(torch, self._device.type).stream(self._stream) if has_streams else contextlib.nullcontext():
                data = self._draw(request, state, buffers)
        except Exception as error:  # The child would wait for ever.
            send(*_describe_failure(request, error))
        else:
            send({"type": "reply", "call": request["call"], "error": None}, data)

    @torch.inference_mode()  # A buffer from the execution thread can be written only in this mode.
    def _draw(self, request: messages.Draw, state: bytes, buffers: list[torch.Tensor]) -> bytes:
        """Leaves the global generators alone."""
        size = _count_bytes(request)
        if not buffers or len(buffers[0]) < size:
            buffers[:] = [torch.empty(size, dtype=torch.uint8, device=self._device)]
        buffer = buffers.pop()
        try:
            generator = torch.Generator(self._device)
            if request["seed"] is None:
                generator.set_state(torch.frombuffer(bytearray(state), dtype=torch.uint8))
            else:
                generator.manual_seed(request["seed"])
            values = buffer[:size].view(getattr(torch, request["dtype"])).view(request["shape"])
            getattr(torch, request["function"])(request["shape"], generator=generator, out=values)
            return payload.encode([values.to("cpu", copy=True), generator.get_state()], "the noise")
        finally:
            if len(buffer) <= MAX_KEPT_BYTES:
                self._idle_buffers.append(buffer)


def _count_bytes(request: messages.Draw) -> int:
    is_valid = request["function"] in messages.RANDOM_FUNCTIONS and request["dtype"] in DTYPES
    shape = request["shape"]
    is_shape = len(shape) <= MAX_DIMENSIONS and all(type(size) is int and 0 <= size <= MAX_COUNT for size in shape)
    if not is_valid or not is_shape or math.prod(shape) > MAX_COUNT:
        raise ValueError("that function, type or number of values is not supported")
    dtype: torch.dtype = getattr(torch, request["dtype"])
    return math.prod(shape) * dtype.itemsize


def _describe_failure(request: messages.Draw, error: Exception) -> tuple[messages.Reply, bytes]:
    text = f"ComfyUI's GPU cannot draw its noise ({type(error).__name__}: {error})"
    return {"type": "reply", "call": request["call"], "error": {"text": text}}, b""

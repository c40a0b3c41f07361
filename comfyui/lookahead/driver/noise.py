# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Draws random numbers on ComfyUI's GPU for a direct child. child/noise.py has the reason."""

from __future__ import annotations

import contextlib
import functools

import torch

from ..protocol import messages, payload

MAX_COUNT = 1 << 26  # The latent of a long video has a tenth as many values.
DTYPES = ("bfloat16", "float16", "float32", "float64")


@functools.cache
def _create_stream(device: torch.device) -> torch.cuda.Stream:
    """On the default stream, a draw would wait for the kernels of ComfyUI's running step."""
    return torch.cuda.Stream(device)


def answer(request: messages.Draw, state: bytes, device: torch.device) -> tuple[messages.Reply, bytes]:
    """Any thread may call it, because it leaves the global generators alone."""
    try:
        return {"type": "reply", "call": request["call"], "error": None}, _draw(request, state, device)
    except Exception as error:  # The child would wait for ever.
        text = f"ComfyUI's GPU cannot draw its noise ({type(error).__name__}: {error})"
        failure: messages.RequestError = {"text": text, "code": "internal", "details": None, "is_unreachable": False}
        return {"type": "reply", "call": request["call"], "error": failure}, b""


def _draw(request: messages.Draw, state: bytes, device: torch.device) -> bytes:
    is_valid = request["function"] in messages.RANDOM_FUNCTIONS and request["dtype"] in DTYPES
    if not is_valid or not 0 <= request["count"] <= MAX_COUNT:
        raise ValueError("that function, type or number of values is not supported")
    generator = torch.Generator(device)
    generator.set_state(torch.frombuffer(bytearray(state), dtype=torch.uint8))
    draw = getattr(torch, request["function"])
    with torch.cuda.stream(_create_stream(device)) if device.type == "cuda" else contextlib.nullcontext():
        values = draw(request["count"], dtype=getattr(torch, request["dtype"]), device=device, generator=generator).cpu()
    return payload.encode([values, generator.get_state()], "the noise")

# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0
"""A worker module with faulty kernels, and a device clock on which each command takes 1 ms."""

import os
import threading
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import attention
import kernels
import stored
import torch
import worker

now = 0.0
retained: list[Any] = []


def spend(seconds: float) -> None:
    global now
    now += seconds


def add(name: str, change: Callable[[Any], Any], row_alignment: int = 1) -> None:
    """Registers a kernel that is twice as fast as the reference, is off by 1 %, and then applies change."""

    def attend(q: Any, k: Any, v: Any, scale: float) -> Any:
        spend(-0.5e-3)
        rows = torch.nn.functional.pad(q, (0, 0, 0, -q.shape[2] % 32))  # whole tiles have equal bits
        exact = torch.nn.functional.scaled_dot_product_attention(rows, k, v, scale=scale)[:, :, : q.shape[2]]
        return change(exact * 1.01)

    kernels.register("attention", name)(lambda device: attention.Int8Attention(name + "-1.0", row_alignment, attend))


def by_position(y: Any) -> Any:
    """Makes a row depend on its position within 128 rows."""
    return y * (1 + 1e-4 * (torch.arange(y.shape[2]) % 128)).view(-1, 1)


def allocate(size: int) -> Any:
    return torch.empty(size, dtype=torch.uint8, device="cuda:0")


def leak(y: Any) -> Any:
    if not retained:
        retained.append(allocate(100 << 20))
    return y


def exhaust(y: Any) -> Any:
    raise torch.cuda.OutOfMemoryError("CUDA out of memory")


def exhaust_ram(y: Any) -> Any:
    return torch.empty(1 << 60, dtype=torch.uint8, device="cpu")


def exhaust_driver(y: Any) -> Any:
    raise RuntimeError("Triton Error [CUDA]: out of memory")


def slow(y: Any) -> Any:
    spend(1.5e-3)
    return y


def fail(y: Any) -> Any:
    raise RuntimeError("no kernel image is available")


add("good", lambda y: y)
add("aligned", by_position, 128)
add("misaligned", by_position, 64)
add("global", lambda y: y * (1 + 1e-5 * y.shape[2]))
add("wrong", lambda y: y * 2)
add("nan", lambda y: y.index_fill(2, torch.tensor([200]), float("nan")))
add("slow", slow)
add("greedy", lambda y: (allocate(32 << 20), y)[1])
add("leaky", leak)
add("large", lambda y: exhaust(y) if y.shape[1] > 2 else y)
add("huge", exhaust)
add("huge-ram", exhaust_ram)
add("huge-driver", exhaust_driver)
add("fails", fail)
add("crashes", lambda y: os._exit(9))
add("hangs", lambda y: threading.Event().wait())


def add_dequantiser(name: str, wrong_format: str) -> None:
    """Registers a kernel that is twice as fast as the reference, and is slightly wrong for one format."""

    def expand(out: Any, raw: Any, dtype: str, scale: float) -> None:
        spend(-0.5e-3 / 3)
        stored.expand(out, raw, dtype, scale * (1.000001 if dtype == wrong_format else 1))

    kernel = SimpleNamespace(library=name, row_alignment=1, expand=expand)
    kernels.register("dequantise", name)(lambda device: kernel)


add_dequantiser("good", "")
add_dequantiser("wrong", "Q4_K")


def main(config: dict[str, Any]) -> None:
    real = worker.Worker.do

    def do(self: Any, session: Any, command: Any) -> None:
        real(self, session, command)
        spend(1e-3)

    def record(event: Any, stream: Any = None) -> None:
        event.at, event.stream = now, stream

    worker.Worker.do = do
    torch.cuda.Event.record = record  # type: ignore[method-assign, assignment]
    torch.cuda.Event.synchronize = lambda self: None  # type: ignore[method-assign]
    worker.main(config)

# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0
"""The speed limits of the GPU stand-in: streams and events on a timeline.

Work is done when it is issued. It then occupies its GPU's compute or copy engine for the time that the limits give,
and an event passes when its stream's work has ended. So the worker runs ahead, copies overlap with computing, and
sessions compete for an engine, as on a GPU.
"""

from __future__ import annotations

import os
import threading
import time
import weakref
from pathlib import Path
from typing import Any

import pc
import pc_cost

current = threading.local()  # its attribute stream is the thread's current stream


class Stream:
    def __init__(self) -> None:
        self.ends_at = 0.0  # on time.perf_counter's clock
        self.awaited: set[Stream | None] = set()  # the streams that it has waited for, which streams.py checks

    def wait_event(self, event: Event) -> None:
        self.ends_at = max(self.ends_at, event.at)
        self.awaited.add(event.stream)

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_: object) -> None:
        pass


class Event:
    def __init__(self, enable_timing: bool = False, blocking: bool = False) -> None:
        self.at = 0.0
        self.stream: Stream | None = None

    def record(self, stream: Stream | None = None) -> None:
        self.stream = recorded = stream or current.stream
        self.at = max(time.perf_counter(), recorded.ends_at)

    def synchronize(self) -> None:
        time.sleep(max(0.0, self.at - time.perf_counter()))

    def query(self) -> bool:
        return time.perf_counter() >= self.at

    def elapsed_time(self, other: Event) -> float:
        return (other.at - self.at) * 1e3


class Engine:
    """The compute or copy engine of one GPU. It serves work in the order of issue."""

    def __init__(self) -> None:
        self.lock, self.free_at = threading.Lock(), 0.0
        self.busy_seconds = 0.0

    def occupy(self, issued_at: float, seconds: float) -> None:
        """Adds work to the current stream."""
        with self.lock:
            self.free_at = current.stream.ends_at = max(issued_at, self.free_at, current.stream.ends_at) + seconds
            self.busy_seconds += seconds


class GPU:
    def __init__(self, settings: pc.Settings, gpu: int, busy_file: Path) -> None:
        self.rates = pc_cost.Rates(*settings.compute_rates(gpu))
        self.copy_rate = settings.copy_rate(gpu)
        self.seconds: weakref.WeakKeyDictionary[Any, float] = weakref.WeakKeyDictionary()  # of each program's run
        self.compute, self.copy = Engine(), Engine()
        self.busy_fd = os.open(busy_file, os.O_WRONLY | os.O_CREAT, 0o600)

    def occupy(
        self, command: dict[str, Any], programs: dict[int, Any], buffers: dict[int, Any], issued_at: float
    ) -> None:
        """Adds the time of a worker's command."""
        if command["op"] == "run":
            program = programs[command["p"]]
            if program not in self.seconds:
                self.seconds[program] = pc_cost.compute_seconds(list_work(program), self.rates)
            self.compute.occupy(issued_at, self.seconds[program])
        elif command["op"] in ("copy", "pack"):
            size, source = (
                (command["n"], command["f"][0])
                if command["op"] == "copy"
                else (programs[command["p"]].packed, command["f"])
            )
            hosts = buffers[source].host + buffers[command["d"][0]].host
            if hosts < 2:
                self.copy.occupy(issued_at, size / self.copy_rate if hosts else 2 * size / self.rates.bytes_per_second)
        os.pwrite(self.busy_fd, b"%16.6f %16.6f\n" % (self.compute.busy_seconds, self.copy.busy_seconds), 0)


def list_work(program: Any) -> list[pc_cost.Work]:
    """Returns the work of a program's products.

    A hand-written program without a product pays for its memory traffic, because an agent calibrates with one.
    """
    if not hasattr(program, "steps"):
        calls = [operation.call for operation in program.executable.piece.operations]
        return [work for work in map(count_recorded_call, calls) if work]
    if works := [work for step in program.steps if (work := count_step(program, step))]:
        return works
    values = [program.values[value] for step in program.steps for value in step["in"] + step["out"]]
    return [pc_cost.Work(0, sum(value.bytes for value in values))]


def count_recorded_call(call: Any) -> pc_cost.Work | None:
    if not call.results:  # It writes in place.
        return None
    shapes = [operand.shape for operand in call.operands]
    return pc_cost.count_work(call.name.partition(".")[0], shapes, call.results[0].layout.shape)


def count_step(program: Any, step: dict[str, Any]) -> pc_cost.Work | None:
    """Returns the work of a hand-written step as that of PyTorch's equivalent operation."""
    if step["op"] not in ("linear", "conv3x3", "attention"):
        return None
    inputs = [program.values[value].shape for value in step["in"]]
    result = program.values[step["out"][0]].shape
    if step["op"] == "attention":
        heads_first = [(batch, heads, tokens, width) for batch, tokens, heads, width in inputs[:3]]
        return pc_cost.count_work(pc_cost.ATTENTION, heads_first, result)
    weight_shape, _ = program.weights[step["w"][0]]
    return pc_cost.count_work(step["op"], [inputs[0], weight_shape], result)

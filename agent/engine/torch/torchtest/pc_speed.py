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
from pathlib import Path
from typing import Any

import pc

current = threading.local()  # its attribute stream is the thread's current stream


class Stream:
    def __init__(self) -> None:
        self.ends_at = 0.0  # on time.perf_counter's clock
        self.behind: Stream | None = None  # the stream that it last waited for, which streams.py checks

    def wait_event(self, event: Event) -> None:
        self.ends_at, self.behind = max(self.ends_at, event.at), event.stream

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
    def __init__(self, settings: pc.Settings, busy_file: Path) -> None:
        self.flop_rate, self.memory_rate, self.copy_rate = (1e6 * n for n in (settings.mflops, settings.memory_mbps, settings.copy_mbps))
        self.compute, self.copy = Engine(), Engine()
        self.busy_fd = os.open(busy_file, os.O_WRONLY | os.O_CREAT, 0o600)

    def occupy(self, command: dict[str, Any], programs: dict[int, Any], buffers: dict[int, Any], issued_at: float) -> None:
        """Adds the time of a worker's command. A program follows the roofline model."""
        if command["op"] == "run":
            parts = work(programs[command["p"]])
            self.compute.occupy(issued_at, sum(max(flops / self.flop_rate, n / self.memory_rate) for flops, n in parts))
        elif command["op"] in ("copy", "pack"):
            size, source = (command["n"], command["f"][0]) if command["op"] == "copy" else (programs[command["p"]].packed, command["f"])
            hosts = buffers[source].host + buffers[command["d"][0]].host
            if hosts < 2:
                self.copy.occupy(issued_at, size / self.copy_rate if hosts else 2 * size / self.memory_rate)
        os.pwrite(self.busy_fd, b"%16.6f %16.6f\n" % (self.compute.busy_seconds, self.copy.busy_seconds), 0)


def work(program: Any) -> list[tuple[float, float]]:
    """Returns the FLOPs and the bytes of memory traffic of each step. A recorded program is one step that reads its weights."""
    if not hasattr(program, "steps"):
        return [(program.flops, program.packed)]
    parts: list[tuple[float, float]] = []
    for step in program.steps:
        inputs, outputs = ([program.values[v] for v in step[side]] for side in ("in", "out"))
        flops = 0
        if step["op"] == "linear":
            flops = 2 * outputs[0].elements * inputs[0].shape[-1]
        elif step["op"] == "attention":
            flops = 4 * outputs[0].elements * inputs[1].shape[1]
        parts.append((flops, sum(value.bytes for value in inputs + outputs)))
    return parts

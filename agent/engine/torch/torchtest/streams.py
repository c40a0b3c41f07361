# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0
"""A device with streams and memory of its own for tests: the CPU behind the calls that the worker makes of torch.cuda.

Work is done when it is issued; an event passes a moment later, so that the worker really runs ahead.
"""

import time

import torch

import int8
import program
import worker


def int_mm(a, b, real=torch._int_mm):
    """Products of int8 with the shapes that CUDA takes."""
    if a.shape[0] <= 16 or a.shape[1] % 8 or b.shape[1] % 8:
        raise RuntimeError("a shape that a GPU does not take")
    return real(a, b)


torch._int_mm = int_mm
int8.by_integers = lambda device: True


class Event:
    def __init__(self, enable_timing=False, blocking=False):
        self.at, self.stream = 0.0, None

    def record(self, stream=None):
        self.stream = stream
        self.at = time.perf_counter() + 0.0005

    def synchronize(self):
        time.sleep(max(0.0, self.at - time.perf_counter()))

    def query(self):
        return time.perf_counter() >= self.at

    def elapsed_time(self, other):
        return (other.at - self.at) * 1e3


class Stream:
    def __init__(self, device=None):
        self.awaited = set()  # the streams that it has waited for; several threads add to it

    def wait_event(self, event):
        self.awaited.add(event.stream)
        event.synchronize()

    def __enter__(self):
        pass

    def __exit__(self, *_):
        pass


class Streams:
    Event, Stream = Event, Stream
    set_device = set_stream = empty_cache = synchronize = reset_peak_memory_stats = staticmethod(lambda *a: None)
    set_per_process_memory_fraction = staticmethod(lambda *a: None)
    memory_allocated = max_memory_allocated = memory_reserved = staticmethod(lambda d: 0)

    @staticmethod
    def mem_get_info(d):
        return 0, 0

    @staticmethod
    def stream(s):
        return s

    @staticmethod
    def get_device_properties(d):
        return type("Properties", (), {"name": "Streams", "total_memory": 1 << 40, "major": 9, "minor": 0, "uuid": "0"})


def ask_alloc(self, msg, real=worker.Worker.ask_alloc):
    """PyTorch gives memory out again that work on the compute stream still uses: copies must come behind that."""
    s = self.sessions[msg["s"]]
    if s.m and msg["kind"] == "device":
        s.stream[1].awaited.discard(s.stream[0])
    answer = real(self, msg)
    if s.m and msg["kind"] == "device" and s.stream[0] not in s.stream[1].awaited:
        raise RuntimeError("the copy stream would write to memory that is in use")
    return answer


worker.Worker.ask_alloc = ask_alloc


def find_devices(threads, wanted, real=worker.find_devices):
    found = real(threads, wanted)
    d = worker.Device("cpu", "cpu", threads, "flash")
    d.id, d.kind, d.streams = "streams:0", "streams", Streams
    d.attention = lambda *_: "flash"
    found[d.id] = d
    return found


worker.find_devices = find_devices
main = worker.main

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The charges of ComfyUI's simulated GPU in `bench evening`, for divided forwards and for weights."""

import functools
import inspect
import os
import tempfile
import time
import unittest

import bench_evening_divided as divided
import bench_evening_trace as tracing
import torch
from bench_evening_memory import CHUNK_BYTES, VRAM, FileCache
from bench_evening_streams import COPY_SECONDS, Launcher, Streams

from comfyui.shared_forward import bus, tokens

RATES = tracing.pc_cost.Rates(1e9, 1e8)
SLOT_RATE = 1e3


class Launches(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.streams = Streams(RATES, SLOT_RATE)
        cls.launcher = Launcher(cls.streams)

    def charge(self, call):
        before = self.streams.compute_seconds
        with torch.inference_mode(), self.launcher.launching():
            result = call()
        return result, self.streams.compute_seconds - before

    def test_cached_launches_cost_as_much_as_a_trace(self):
        layer = torch.nn.Linear(64, 64, device="meta")

        def run_block():
            x = layer(torch.empty(1, 100, 64, device="meta")).view(1, 100, 2, 32).transpose(1, 2)
            return torch.cat([torch.nn.functional.scaled_dot_product_attention(x, x, x), x], 2).mul_(2)

        trace = tracing.trace_call(run_block)
        for _ in range(2):
            result, seconds = self.charge(run_block)
            self.assertEqual(result.shape, trace.result.shape)
            self.assertAlmostEqual(seconds, tracing.pc_cost.compute_seconds(trace.works, RATES))

    def test_the_divisions_own_copies_cost_time(self):
        whole = torch.empty(1, 100, 64, device="meta")
        with tokens.activating(tokens.Group(0, (1, 1), None, None)):
            result, seconds = self.charge(lambda: tokens.divide(whole, 1))
        self.assertAlmostEqual(seconds, 2 * result.local.nbytes / RATES.bytes_per_second)


class Buses(unittest.TestCase):
    def test_it_has_the_methods_of_the_real_bus(self):
        def list_methods(cls):
            return [name for name, _ in inspect.getmembers(cls, inspect.isfunction) if not name.startswith("_")]

        self.assertEqual(list_methods(divided.Bus), list_methods(bus.Bus))

    def test_a_copy_overlaps_only_later_computation(self):
        streams = Streams(RATES, SLOT_RATE)
        simulated = divided.Bus(streams, torch.device("cpu"), torch.empty(0))
        data = torch.empty(100_000, dtype=torch.uint8)
        streams.compute(1000)
        start = streams.compute_end
        simulated.begin()
        streams.compute(30)
        simulated.upload([(data, data)])
        simulated.finish()
        self.assertAlmostEqual(streams.compute_end - start, 100 + COPY_SECONDS)

    def test_the_wait_for_a_download_blocks(self):
        simulated = divided.Bus(Streams(RATES, SLOT_RATE), torch.device("cpu"), torch.empty(0))
        data = torch.empty(20, dtype=torch.uint8)
        start = time.perf_counter()
        simulated.await_download(simulated.download([(data, data)]))
        self.assertGreaterEqual(time.perf_counter() - start, 0.02)


class Weights(unittest.TestCase):
    def test_models_displace_each_other_and_a_large_one_streams(self):
        use = VRAM(20).use
        calls = [("high", 14), ("high", 14), ("low", 14), ("high", 14), ("large", 25), ("large", 25)]
        self.assertEqual([use(*call) for call in calls], [14, 0, 14, 8, 25, 5])

    def test_processes_share_the_disk_and_the_file_cache(self):
        with tempfile.TemporaryDirectory() as folder:
            open_cache = functools.partial(FileCache, os.path.join(folder, "cache"), 4 * CHUNK_BYTES, CHUNK_BYTES)
            first, second = open_cache(), open_cache()
            self.assertEqual(first.read("high", 0, 3 * CHUNK_BYTES, now=0), 3)
            self.assertEqual(second.read("high", 0, 3 * CHUNK_BYTES, now=1), 3)
            self.assertEqual(second.read("low", 0, 3 * CHUNK_BYTES, now=1), 6)
            self.assertEqual(first.read("low", 0, 3 * CHUNK_BYTES, now=10), 10)
            self.assertEqual(first.read("high", 0, 3 * CHUNK_BYTES, now=10), 13)

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The all-gather through shared memory, and the order of its copies on a GPU."""

import contextlib
import os
import random
import tempfile
import time
import types
import unittest
from unittest import mock

import comfy.model_management
import torch

from comfyui.shared_forward import bus, exchange
from comfyui.shared_forward.exchange import MemberLost, Piece

from .members import CPU, run_members

DTYPES = (torch.float32, torch.bfloat16, torch.int64, torch.bool)


def gather_one(end, local, shapes):
    return [listed[0] for listed in next(end.all_gather([[Piece(local, shapes)]]))]


class AllGather(unittest.TestCase):
    def test_each_member_gets_all_tensors_whatever_their_sizes(self):
        draws = random.Random(1)
        for count in (2, 3, 4):
            groups = [
                [
                    [(100 * torch.randn(3, draws.choice([0, 1, 341, 1500]))).to(dtype).T for _ in range(count)]
                    for dtype in draws.sample(DTYPES, draws.randint(1, 3))
                ]
                for _ in range(6)
            ]

            def work(end, groups=groups):
                pieces = [[Piece(parts[end.rank], [each.shape for each in parts]) for parts in own] for own in groups]
                return list(end.all_gather(pieces))

            expected = [[list(listed) for listed in zip(*group)] for group in groups]
            for received in run_members(count, work):
                torch.testing.assert_close(received, expected, rtol=0, atol=0)

    def test_no_slot_is_overwritten_before_the_slowest_stream_has_read_it(self):
        class LazyBus(bus.Bus):
            """Rank 0 copies as late as a stream may, and the other one at once."""

            is_lazy = False

            def __init__(self, *args):
                super().__init__(*args)
                self.issued = []

            def download(self, pairs):
                self.upload(pairs)
                return len(self.issued)

            def upload(self, pairs):
                self.issued.append(list(pairs))
                if not self.is_lazy:
                    self._copy(self.issued.pop())

            def await_download(self, event):
                time.sleep(0.002 * self.is_lazy)
                for pairs in self.issued[:event]:
                    self._copy(pairs)
                    pairs.clear()

        parts = torch.arange(20_000, dtype=torch.int32).view(2, -1)

        def work(end):
            end.bus.is_lazy = end.rank == 0
            received = gather_one(end, parts[end.rank], [parts[0].shape] * 2)
            end.broadcast(0)
            return torch.stack(received)

        with mock.patch.object(bus, "Bus", LazyBus):
            torch.testing.assert_close(run_members(2, work), [parts, parts], rtol=0, atol=0)

    def test_an_exchange_between_two_groups_is_an_error_instead_of_wrong_data(self):
        def work(end):
            groups = end.all_gather([[Piece(torch.ones(2), [(2,), (2,)])]] * 2)
            return [gather_one(end, torch.zeros(2), [(2,), (2,)]) for _ in groups]

        for error in run_members(2, work):
            self.assertRegex(str(error), "another exchange between two groups")

    def test_members_with_other_types_of_one_size_do_not_mix_their_bytes(self):
        def work(end):
            return gather_one(end, torch.ones(4, dtype=(torch.float16, torch.bfloat16)[end.rank]), [(4,), (4,)])

        first, second = run_members(2, work)
        self.assertEqual([(each.rank, each.has_stopped) for each in (first, second)], [(1, False), (0, False)])

    def test_a_member_that_stops_ends_the_wait_for_any_member(self):
        def work(end):
            if end.rank == 1:
                while not end._lines[0][exchange.STOP]:
                    pass
            return end.broadcast(0) if end.rank == 0 else None

        error = run_members(3, work)[0]
        self.assertIsInstance(error, MemberLost)
        self.assertEqual((error.rank, error.has_stopped), (2, True))

    def test_all_members_get_the_values_of_comfyui(self):
        results = run_members(3, lambda end: [end.broadcast(10 * end.rank + step) for step in range(5)])
        self.assertEqual(results, [[0, 1, 2, 3, 4]] * 3)

    def test_a_wait_for_a_frozen_member_can_be_ended(self):
        on_wait = mock.Mock(side_effect=[None, TimeoutError])
        with exchange.allocating(2) as address:
            end = exchange.Exchange(address, 0, CPU, on_wait)
        self.assertFalse(os.path.exists(os.path.join(exchange.FOLDER, address["name"])))
        with self.assertRaises(FileNotFoundError):  # A late child must leave no file behind.
            exchange.Exchange(address, 1, CPU, None)
        with self.assertRaises(TimeoutError):
            end.broadcast(0)
        self.assertEqual([call.args[0] for call in on_wait.call_args_list], [1, 1])

    def test_a_waiting_member_leaves_its_core_to_the_others(self):
        address = self.enterContext(exchange.allocating(2))
        end = exchange.Exchange(address, 0, CPU, mock.Mock(side_effect=TimeoutError))
        sleeps = []
        clock = types.SimpleNamespace(perf_counter=lambda: sum(sleeps) + 1e-6 * len(sleeps), sleep=sleeps.append)
        with mock.patch.object(exchange, "time", clock), self.assertRaises(TimeoutError):
            end.broadcast(0)
        self.assertLess(len(sleeps), 200 + 1e6 * exchange.SPIN_SECONDS)
        self.assertEqual(sleeps[0] > 0, os.name != "nt")

    def test_a_container_with_little_shared_memory_gets_smaller_slots(self):
        def make(free_bytes):
            usage = types.SimpleNamespace(free=free_bytes)
            with mock.patch("shutil.disk_usage", return_value=usage), exchange.allocating(4) as address:
                return address["slot_bytes"]

        self.assertEqual([make(64 << 30), make(64 << 20)], [8 << 20, 2 << 20])
        with self.assertRaisesRegex(OSError, "/dev/shm is full.*--shm-size"):
            make(1 << 20)

    def test_the_memory_is_allocated_once_before_a_member_opens_it(self):
        with exchange.allocating(2) as address, mock.patch("os.posix_fallocate") as allocate:
            status = os.stat(os.path.join(exchange.FOLDER, address["name"]))
            exchange.Exchange(address, 0, CPU, None)
        self.assertGreater(512 * status.st_blocks, 2 * exchange.SLOTS * address["slot_bytes"])
        allocate.assert_not_called()

    def test_a_failed_allocation_leaves_no_file(self):
        with tempfile.TemporaryDirectory() as folder, mock.patch.object(exchange, "FOLDER", folder):
            with mock.patch("os.posix_fallocate", side_effect=OSError), self.assertRaises(OSError):
                self.enterContext(exchange.allocating(2))
            self.assertEqual(os.listdir(folder), [])


class Streams(unittest.TestCase):
    DOWNLOAD = ("copy", "copies.record_event")
    WAIT = "copies.record_event().synchronize"
    START = ("copies.wait_stream", *DOWNLOAD, *DOWNLOAD)
    END = ("copies.record_event", WAIT, "unpin")

    def record(self, is_pinned, error=None):
        """Returns what two groups ask of a GPU's streams, for a caller that computes after each group."""
        calls = mock.Mock()
        calls.signal.side_effect = error
        backend = types.SimpleNamespace(
            Stream=lambda _: calls.copies, current_stream=lambda _: calls.kernels, stream=contextlib.nullcontext
        )
        address = self.enterContext(exchange.allocating(2))
        with (
            mock.patch.object(torch, "xpu", backend),
            mock.patch.object(bus.Bus, "_copy", lambda _, pairs: pairs and calls.copy()),
            mock.patch.object(exchange.Exchange, "_await", lambda end, _: calls.signal()),
            mock.patch("zlib.crc32", return_value=0),  # That is the tag of the absent member.
            mock.patch.multiple(comfy.model_management, pin_memory=lambda _: is_pinned, unpin_memory=calls.unpin),
        ):
            end = exchange.Exchange(address, 0, torch.device("xpu"), None)
            with contextlib.suppress(TimeoutError):
                for _ in end.all_gather([[Piece(torch.ones(2), [(2,), (2,)])]] * 2):
                    calls.compute()
            end.close()
        return [call[0] for call in calls.mock_calls]

    def test_a_kernel_waits_for_its_upload_and_the_next_group_waits_for_no_kernel(self):
        group = [self.WAIT, "signal", "copy", "kernels.wait_stream", "compute"]
        self.assertEqual(self.record(True), [*self.START, *group, *group, *self.END])

    def test_kernels_after_a_failure_wait_for_the_issued_copies(self):
        failed = [self.WAIT, "signal", "kernels.wait_stream"]
        self.assertEqual(self.record(True, TimeoutError), [*self.START, *failed, *self.END])

    def test_memory_that_cannot_be_pinned_is_used_too(self):
        self.assertEqual(self.record(False), self.record(True)[:-1])

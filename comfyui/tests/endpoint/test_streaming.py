# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Large answers go directly from the socket into tensors."""

import io
import json
import tracemalloc
import unittest
from typing import Any

import case
import torch

from comfyui import wire


class Reader(unittest.TestCase):
    def test_overlapping_tensors_are_refused(self) -> None:
        entry = {"dtype": "U8", "shape": [2], "data_offsets": [0, 2]}
        header = json.dumps({"a": entry, "b": entry}).encode()
        with self.assertRaisesRegex(wire.Malformed, "overlaps"):
            wire.unpack(len(header).to_bytes(8, "little") + header + b"xy")

    def test_order_and_gaps(self) -> None:
        entries = {
            name: {"dtype": "U8", "shape": [1], "data_offsets": [at, at + 1]} for name, at in (("a", 3), ("b", 1))
        }
        header = json.dumps(entries).encode()
        body = len(header).to_bytes(8, "little") + header + bytes(range(6))
        stream = io.BytesIO(body)
        tensors, _ = wire.read(stream.readinto, len(body))
        self.assertEqual([(name, t.item()) for name, t in tensors.items()], [("a", 3), ("b", 1)])
        self.assertEqual(stream.read(), b"", "unread bytes would spoil the connection's next answer")


class Answers(case.Connected):
    def test_cut_answer_is_read_again_without_a_copy(self) -> None:
        want = torch.arange(4 << 20, dtype=torch.int32)
        right, wrong = bytes(wire.pack({"out": want})), bytes(wire.pack({"out": -want}))
        halves = [wrong[: len(wrong) // 2]]

        def answer(handler: Any, _: Any) -> None:
            handler.close_connection = bool(halves)
            handler.reply(200, halves.pop() if halves else right, "application/octet-stream", length=len(right))

        self.server.fault = answer
        request = wire.pack({"x": torch.zeros(1), "timestep": torch.zeros(1)}, {"run": "r"})
        client = self.cluster.client()
        tracemalloc.start()  # it sees Python's buffers, but not the memory of tensors
        self.addCleanup(tracemalloc.stop)
        tensors, _ = client.call("POST", "/v1/deployments/there/forward", request, patience=60, read=wire.read)
        self.assertLess(tracemalloc.get_traced_memory()[1], len(right) // 4)
        self.assertEqual(halves, [])
        self.assertTrue(torch.equal(tensors["out"], want))

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Values between two workers: the nodes Send and Receive, and their file format."""

import collections
import fractions
import json
import os
import pathlib
import struct
import subprocess
import sys
import tempfile
import time
import types
import unittest
from unittest import mock

import numpy as np
import torch

from comfyui import wire
from comfyui.comfy_internals.host import values
from comfyui.nodes import transfer

NAME = "distorch-values/a.safetensors"


def raw_bytes(tensor):
    return bytes(tensor.contiguous().reshape(-1).view(torch.uint8).tolist()) if tensor.numel() else b""


def file_of(structure, data=b"", offsets=None):
    header = {"__metadata__": {values.METADATA_KEY: structure if isinstance(structure, str) else json.dumps(structure)}}
    if data:
        header["0"] = {"dtype": "U8", "shape": [len(data)], "data_offsets": offsets or [0, len(data)]}
    text = json.dumps(header).encode()
    return struct.pack("<Q", len(text)) + text + data


class Transfer(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.root = pathlib.Path(folder.name)
        self.sent, self.received = self.root / "temp/distorch", self.root / "input/distorch-values"
        self.received.mkdir(parents=True)
        folders = types.SimpleNamespace(
            get_temp_directory=lambda: str(self.root / "temp"), get_input_directory=lambda: str(self.root / "input")
        )
        patch = mock.patch.object(transfer, "folder_paths", folders)
        patch.start()
        self.addCleanup(patch.stop)

    def send(self, *outputs):
        (file,) = transfer.Send().send(list(outputs), ["k"])["ui"]["distorch_values"]
        return (self.root / file["type"] / file["subfolder"] / file["filename"]).read_bytes()

    def receive(self, data):
        (self.received / "a.safetensors").write_bytes(data)
        return transfer.Receive().receive(NAME)[0]

    def test_an_exported_text_is_one_dense_f32_tensor(self):
        text = torch.arange(6, dtype=torch.bfloat16).reshape(1, 2, 3).transpose(1, 2)
        (file,) = transfer.ExportText().export([[text, {"hooks": object()}]])["ui"]["conditioning"]
        tensors, _ = wire.unpack(bytearray((self.sent / file["filename"]).read_bytes()))
        torch.testing.assert_close(tensors, {"0": text.float()})
        with self.assertRaisesRegex(ValueError, "has 2 prompts"):
            transfer.ExportText().export([[text, {}]] * 2)

    def carry(self, value):
        (result,) = self.receive(self.send(value))
        return result

    def test_every_dtype_keeps_its_bits(self):
        for dtype in set(values.DTYPES.values()) - values.QUANTIZED:
            with self.subTest(dtype):
                data = torch.arange(6 * dtype.itemsize, dtype=torch.uint8) * 37
                tensor = (data % 2 if dtype == torch.bool else data).view(dtype).reshape(2, 3)
                result = self.carry(tensor)
                self.assertEqual((result.dtype, result.shape), (dtype, tensor.shape))
                self.assertEqual(raw_bytes(result), raw_bytes(tensor))

    def test_views_and_empty_tensors(self):
        x = torch.randn(2, 3, 4, 5)
        views = [x[:, ::2, 1:], x[0, 0, :1, 0], x[0, 0, 0, 0], x[:, :0], x[:1].expand(3, -1, -1, -1)]
        for tensor in (*views, torch.nn.Parameter(x), torch.randn(3, dtype=torch.complex64).conj()):
            self.assertTrue(torch.equal(self.carry(tensor), tensor))

    def test_memory_layout_is_kept(self):
        image = torch.randn(2, 3, 4, 5).movedim(1, -1)
        result = self.carry(image)
        self.assertTrue(torch.equal(result, image))
        self.assertEqual(result.stride(), image.stride())

    def test_repeated_tensor_is_written_once(self):
        x = torch.zeros(10_000)
        data = self.send(x, {"again": x})
        self.assertLess(len(data), 41_000)
        first, second = self.receive(data)
        self.assertIs(first, second["again"])

    def test_plain_values_keep_their_types(self):
        value = [
            *(None, True, 0, -(2**70), 1.0, -0.0, float("nan"), float("-inf"), 1 - 2j, fractions.Fraction(30000, 1001)),
            *("", "ü\ud800\0", b"", b"\xff", bytearray(b"a"), torch.bfloat16, torch.device("cpu"), torch.Size([1, 2])),
            *(np.dtype("<f2"), np.float32(0.1), np.bool_(True), np.str_("a"), (), ["tensor", 0]),
            {1: "a", "1": "b", (2, None): {}, 0.5: [], b"k": ()},
            collections.OrderedDict(b=1, a=2),
        ]
        self.assertEqual(repr(self.carry(value)), repr(value))
        self.assertTrue(self.carry(10**5000) == 10**5000)

    def test_arrays(self):
        grid = np.arange(6).reshape(2, 3)
        for array in (grid.T, grid.astype(">f4"), np.zeros((0, 2)), np.array(3), np.array(["a", "bc"])):
            result = self.carry(array)
            np.testing.assert_array_equal(result, array, strict=True)
            self.assertTrue(result.flags.writeable)

    def test_gpu_becomes_the_receivers_device(self):
        with mock.patch("comfy.model_management.get_torch_device", return_value=torch.device("mps")):
            self.assertEqual(self.carry(torch.device("cuda:3")), torch.device("mps"))

    def test_nested_latent(self):
        class NestedTensor:
            def __init__(self, tensors):
                self.tensors = tensors

        with mock.patch.dict(sys.modules, {"comfy.nested_tensor": types.SimpleNamespace(NestedTensor=NestedTensor)}):
            data = self.send(NestedTensor([torch.ones(2), torch.ones(3)]))
            self.assertEqual([len(t) for t in self.receive(data)[0].tensors], [2, 3])
        self.assertRaisesRegex(ValueError, "Update ComfyUI", self.receive, data)

    def test_list_outputs(self):
        for outputs in ([], ["a", "b"], [["a", "b"]]):
            self.assertEqual(self.receive(self.send(*outputs)), outputs)

    def test_equal_values_give_equal_files(self):
        self.assertEqual(self.send({"a": torch.ones(3)}), self.send({"a": torch.ones(3)}))

    def test_live_object_is_located(self):
        cycle = []
        cycle.append(cycle)
        for value, message in (
            ([[torch.ones(1), {"control": torch.nn.ReLU()}]], r'^value\[0\]\[0\]\[1\]\["control"\] is a ReLU, which'),
            ({len: 1}, r"^a key of value\[0\] is a builtin_function"),
            (collections.defaultdict(list), "is a defaultdict"),
            (np.array([None]), "is a ndarray"),
            (torch.empty(1, device="meta"), "is a Tensor"),
            (cycle, "contains itself"),
        ):
            self.assertRaisesRegex(values.DistorchLiveObject, message, self.send, value)
        self.assertEqual(list(self.sent.iterdir()), [])

    def test_pieces_are_joined(self):
        data = self.send(torch.arange(100))
        for i, piece in enumerate((data[:3], b"", data[3:-50], data[-50:])):
            (self.received / f"p ({i})").write_bytes(piece)
        ((result,),) = transfer.Receive().receive("\n".join(f"distorch-values/p ({i})" for i in range(4)))
        self.assertTrue(torch.equal(result, torch.arange(100)))

    def test_damaged_files_are_refused(self):
        good = self.send(torch.ones(2), "text")
        tensor = ["tensor", 0, "torch.float32", [1], [0], True]
        self.assertEqual(len(self.receive(file_of(["list", tensor], b"1234"))), 1)
        for data in (
            *(good[:length] for length in range(len(good))),
            good + b"x",
            b"\xff" * 16,
            file_of("text"),
            file_of(["tuple"]),
            file_of(["list", ["pickle", "x"]]),
            file_of(["list", tensor]),
            file_of(["list", tensor], b"123"),
            file_of(["list", tensor], b"1234", [0, 1 << 50]),
            file_of(["list", ["tensor", 0, "torch.load", [1], [0], True]], b"1234"),
            file_of(["list", ["tensor", 0, "torch.qint32", [1], [0], True]], b"1234"),
            file_of(["list", ["array", 0, "O", [1]]], b"12345678"),
            file_of(["list", ["bytes", 0], ["bytes", 0]], b"1234"),
            file_of(["list", ["dict", [["list"], None]]]),
            *(file_of('["list",' * depth + "null" + "]" * depth) for depth in (100, 100_000)),
        ):
            self.assertRaisesRegex(ValueError, f"^cannot read the value in {NAME}: ", self.receive, data)

    def test_names_stay_in_their_folders(self):
        (self.root / "input/b").write_bytes(self.send(1))
        for name in ("b", "distorch-values/../b", "distorch-values/..\\b", "distorch-values/..", str(self.root)):
            self.assertRaisesRegex(ValueError, "is not the name of a file", transfer.Receive().receive, name)
        (self.received / "link").symlink_to(self.root / "input/b")
        for name in ("distorch-values/link", "distorch-values/missing"):
            self.assertRaisesRegex(FileNotFoundError, name, transfer.Receive().receive, name)
        for key in ("", "../a", "a/b", "a\n"):
            self.assertRaisesRegex(ValueError, "key .* is invalid", transfer.Send().send, [1], [key])

    def test_cache_follows_the_content(self):
        digests = []
        for value in (1, 1, 2):
            self.receive(self.send(value))
            digests.append(transfer.Receive.IS_CHANGED(NAME))
        self.assertEqual([digests.index(d) for d in digests], [0, 0, 2])
        self.assertNotEqual(transfer.Send.IS_CHANGED(), transfer.Send.IS_CHANGED())

    def test_old_files_are_deleted(self):
        self.send(1)
        ages = {"old": 4000, "used": 4000, "middle": 900, "new": 10}
        files = {self.received / name: age for name, age in ages.items()}
        for path, age in {**files, self.sent / "old": 4000, self.root / "input/photo.png": 4000}.items():
            path.write_bytes(b"12345")
            os.utime(path, (time.time() - age,) * 2)
        transfer.Receive.IS_CHANGED("distorch-values/used")
        self.send(1)
        self.assertEqual(sorted(os.listdir(self.received)), ["middle", "new", "used"])
        self.assertEqual(os.listdir(self.sent), ["k.safetensors"])
        with mock.patch.object(transfer, "MAX_FOLDER_BYTES", 1):
            self.send(1)
        self.assertEqual(sorted(os.listdir(self.received)), ["new", "used"])
        self.assertTrue((self.root / "input/photo.png").exists())


class Menu(unittest.TestCase):
    def test_run_on_worker_edits_titles(self):
        script = pathlib.Path(__file__).parents[1] / "assign_worker.mjs"
        done = subprocess.run(["node", script], capture_output=True, text=True, check=False)
        self.assertEqual(done.returncode, 0, done.stderr)

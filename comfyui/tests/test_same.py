# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The hash that names a file's content; test_cluster.py holds the id against the agents'."""

import os
import sys
import tempfile
import unittest
from unittest import mock

from comfyui.cluster import same

ROOT = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))


class Same(unittest.TestCase):
    def test_a_missing_blake3_is_named_and_skips_no_comparison(self):
        path = os.path.join(ROOT, "demo", "demo.safetensors")
        with mock.patch.dict(sys.modules, blake3=None), mock.patch.dict(same._known, clear=True):
            self.assertRaisesRegex(same.ClusterError, "-m pip install blake3", same.identity, path)

    def test_gguf(self):
        """Of ten tensor types; `distorch models inspect` says the same."""
        path = os.path.join(ROOT, "model", "arch", "testdata", "golden", "gguf", "flux-k", "model.gguf")
        self.assertEqual(same.identity(path), "bf51807c3a989f8a499fba7c1b9ee70f5d4855051525419d5fad46338d3a64d3")

    def test_no_model(self):
        """What has no id is nobody's to refuse."""
        self.assertEqual(same.identity("/nowhere/x.safetensors"), "")
        with tempfile.TemporaryDirectory() as folder:
            for i, body in enumerate(
                (b"", b"GGUF\3\0\0\0" + b"\1" * 99, b"\2\0\0\0\0\0\0\0[]", b"\x09\0\0\0\0\0\0\0" + b'{"a": 1}')
            ):
                path = os.path.join(folder, str(i))
                with open(path, "wb") as f:
                    f.write(body)
                self.assertEqual(same.identity(path), "", body)

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The hash that names a file's content; test_cluster.py holds the id against the agents'."""

import os
import sys
import tempfile
import unittest
from unittest import mock

from comfyui import same

ROOT = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))

# Of BLAKE3's own test vectors: bytes that count to 250 again and again.
HASHES = {
    0: "af1349b9f5f9a1a6a0404dea36dcc949",
    1: "2d3adedff11b61f14c886e35afa03673",
    1024: "42214739f095a406f3fc83deb889744a",
    1025: "d00278ae47eb27b34faecf67b4fe263f",
    7168: "61da957ec2499a95d6b8023e2b0e604e",
    5_000_000: "1ab09ef1af116159d8d394fc5a13c258",  # more than are hashed together
}


class Same(unittest.TestCase):
    def test_blake3(self):
        data = bytes(range(251)) * 20_000
        for n, want in HASHES.items():
            self.assertEqual(same.blake3(data[:n])[:32], want, n)

    def test_blake3_uses_the_package_of_comfyui(self):
        package = mock.Mock()
        with mock.patch.dict(sys.modules, blake3=package):
            self.assertIs(same.blake3(b"abc"), package.blake3.return_value.hexdigest.return_value)
        package.blake3.assert_called_once_with(b"abc")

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

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The file in which the GPUs' times outlast a restart."""

import json
import os
import pathlib
import unittest

from comfyui.executor.driver import stored_times
from comfyui.scheduler.timing.times import Key, StoredTimes

TIMES = StoredTimes({"attic": "RTX 3060 GPU-1"}, {Key("attic", "OTHER_PCS abc", "step"): (0.5, 0.75)})
VERSION_1 = {"version": 1, "devices": TIMES.devices, "times": [["attic", "OTHER_PCS abc", "step", [0.5, 0.75]]]}
NO_TIMES = StoredTimes({}, {})


class File(unittest.TestCase):
    def setUp(self):
        self.path = pathlib.Path(stored_times.FILE.path)
        os.makedirs(self.path.parent, exist_ok=True)
        self.path.unlink(missing_ok=True)
        self.addCleanup(self.path.unlink, missing_ok=True)

    def test_version_1_is_written_and_read(self):
        self.assertEqual(stored_times.read(), NO_TIMES)
        stored_times.write(TIMES)
        self.assertEqual(json.loads(self.path.read_bytes()), VERSION_1)
        self.assertEqual(stored_times.read(), TIMES)

    def test_damaged_file_is_named_and_ignored(self):
        whole = json.dumps(VERSION_1)
        texts = ["", whole[:40], "[]", "null", "[" * 100_000, "\0" * 100, whole.replace('"version": 1', '"version": 2')]
        texts += [whole.replace("0.5", value) for value in ("-1", "NaN", "Infinity", "1e300", '"1"', "true", "[]")]
        texts += [json.dumps({**VERSION_1, "devices": []}), json.dumps({**VERSION_1, "times": [["a", "b", "c", []]]})]
        for text in texts:
            with self.subTest(text[:80]):
                self.path.write_text(text, encoding="utf-8")
                with self.assertLogs("distorch", "WARNING") as logs:
                    self.assertEqual(stored_times.read(), NO_TIMES)
                self.assertIn(stored_times.FILE.name, logs.output[0])

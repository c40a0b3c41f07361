# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The check of tiles, batches, lists, windows and parallel steps on two replicas, with its own process and cluster."""

import os
import pathlib
import subprocess
import sys
import unittest

from patches import LIKE_WORKERS
from report import row
from world import World

CASES = pathlib.Path(__file__).with_name("overlap_cases.py")


class Overlap(unittest.TestCase):
    world: World

    def test_tiles_and_windows(self):
        world = self.world
        command = [sys.executable, "-B", CASES, world.checkout, world.cluster.distorch, world.folder / "overlap"]
        is_equal = subprocess.run(command, env={**os.environ, **LIKE_WORKERS}, check=False).returncode == 0
        row(
            "tiles, lists, windows and parallel steps on two replicas",
            "equal" if is_equal else "-",
            "bit-identical",
            is_equal,
        )
        self.assertTrue(is_equal)

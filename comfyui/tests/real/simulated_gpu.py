# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The check that runs the suite in the folder gpu, in a process and on a cluster of its own."""

import pathlib
import subprocess
import sys
import unittest

from report import row
from world import World


class SimulatedGPU(unittest.TestCase):
    world: World

    def test_bit_identical(self):
        world = self.world
        options = ["--comfyui", world.checkout, "--distorch", world.cluster.distorch, "--keep", world.folder / "gpu"]
        is_equal = subprocess.call([sys.executable, pathlib.Path(__file__).with_name("gpu"), *options]) == 0
        row(
            "recorded models in a ComfyUI with a simulated GPU", "equal" if is_equal else "-", "bit-identical", is_equal
        )
        self.assertTrue(is_equal)

    def test_a_shared_prompt_frees_comfyuis_model(self):
        program = pathlib.Path(__file__).with_name("gpu") / "handover_memory.py"
        is_freed = subprocess.call([sys.executable, program, self.world.checkout, self.world.folder / "handover"]) == 0
        row("ComfyUI's model before a shared prompt", "freed" if is_freed else "-", "freed", is_freed)
        self.assertTrue(is_freed)

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""ComfyUI's official templates are sampled ahead unchanged. The check installs their package."""

import json
import pathlib
import re
import subprocess
import sys
import unittest

import environment
from report import row
from world import HERE, World

MIN_PERCENT = 95


class Templates(unittest.TestCase):
    world: World

    def test_share_of_runs(self):
        folder = environment.provide_templates(pathlib.Path(sys.prefix))
        object_info = self.world.folder / "object_info.json"
        object_info.write_text(json.dumps(self.world.comfy.get("/object_info")), encoding="utf-8")
        command = [sys.executable, HERE / "coverage_of_workflows.py", self.world.checkout, object_info, folder]
        printed = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
        shares = re.findall(r"(?m)^share (\S+) templates gain: (\d+ of \d+) \(([\d.]+)%\)$", printed)
        self.assertTrue(shares, printed)
        for pc, count, percent in shares:
            with self.subTest(pc):
                title = f"runs of templates with every sampler ahead, {pc} ({count})"
                row(title, f"{percent}%", f"≥ {MIN_PERCENT}%", float(percent) >= MIN_PERCENT)
                self.assertGreaterEqual(float(percent), MIN_PERCENT, printed)

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The comparison with the exact image in ComfyUI's own page, driven by Chromium. quality_dialog.mjs has the steps."""

import json
import os
import pathlib
import subprocess
import unittest

from world import BF16, F32, MODEL, World

DEMO = pathlib.Path(__file__).parents[2] / "example_workflows" / "api" / "distorch_demo.json"


class QualityDialog(unittest.TestCase):
    world: World

    def tearDown(self):
        for name in {d["name"] for d in self.world.cluster.deployments()} - {F32, BF16}:
            self.world.cluster.command("undeploy", name)

    def test_dialog(self):
        prompt = json.loads(DEMO.read_text())
        for node in prompt.values():
            changes = {"DistorchLoadDiffusionModel": {"model": MODEL}, "KSampler": {"steps": 5}}
            changes["EmptySD3LatentImage"] = {"batch_size": 2}
            node["inputs"].update(changes.get(node["class_type"], {}))
        settings = {
            "url": f"http://127.0.0.1:{self.world.comfy.port}",
            "prompt": prompt,
            "methods": ["Parallel steps", "3 state bits"],
            "out": os.environ.get("PAGE_SCREENSHOTS", str(self.world.folder)),
        }
        command = ["node", pathlib.Path(__file__).with_suffix(".mjs")]
        done = subprocess.run(command, input=json.dumps(settings), text=True, capture_output=True, timeout=600)
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)

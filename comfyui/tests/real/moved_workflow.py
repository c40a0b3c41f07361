# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Move loaders in ComfyUI's own page, on a workflow of ComfyUI-MultiGPU without that pack.

moved_workflow.mjs has the steps.
"""

import json
import os
import pathlib
import subprocess
import unittest

from graph import Graph
from world import BF16, F32, MODEL, Sampling, World


class MovedWorkflow(unittest.TestCase):
    world: World

    def undeploy_own(self):
        for name in {d["name"] for d in self.world.cluster.deployments()} - {F32, BF16}:
            self.world.cluster.command("undeploy", name)

    def test_it_runs_without_the_pack(self):
        world, g = self.world, Graph()
        g.save(Sampling().add(g, g.add("UNETLoader", unet_name=MODEL, weight_dtype="default")), "moved")
        settings = {
            "url": f"http://127.0.0.1:{world.comfy.port}",
            "prompt": g,
            "out": os.environ.get("PAGE_SCREENSHOTS", str(world.folder)),
        }
        script = pathlib.Path(__file__).with_suffix(".mjs")
        self.addCleanup(self.undeploy_own)
        done = subprocess.run(
            ["node", script], input=json.dumps(settings), text=True, capture_output=True, timeout=600, check=False
        )
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)
        moved = json.loads(done.stdout)
        self.assertEqual(
            {n["class_type"] for n in moved.values()},
            {n["class_type"] for n in g.values()} - {"UNETLoader"} | {world.loader},
        )
        world.comfy.run(moved)

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The sidebar tab in ComfyUI's own page, driven by Chromium. sidebar_tab.mjs has the steps."""

import json
import os
import pathlib
import subprocess
import unittest

from graph import Graph
from world import BF16, F32, MODEL, Sampling, World


class SidebarTab(unittest.TestCase):
    world: World

    def undeploy_own(self):
        for name in {d["name"] for d in self.world.cluster.deployments()} - {F32, BF16}:
            self.world.cluster.command("undeploy", name)

    def test_in_the_page(self):
        world, g = self.world, Graph()
        g.save(Sampling(cfg=2.0).add(g, world.remote(g, MODEL)), "sidebar")
        settings = {
            "url": f"http://127.0.0.1:{world.comfy.port}",
            "prompt": g,
            "line": world.line,
            "lineFile": str(world.comfy.base / "user" / "distorch.txt"),
            "out": os.environ.get("PAGE_SCREENSHOTS", str(world.folder)),
        }
        script = pathlib.Path(__file__).with_suffix(".mjs")
        self.addCleanup(world.connect, world.comfy, world.line)
        self.addCleanup(self.undeploy_own)
        done = subprocess.run(
            ["node", script], input=json.dumps(settings), text=True, capture_output=True, timeout=600, check=False
        )
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)

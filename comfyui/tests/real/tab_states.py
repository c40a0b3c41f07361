# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Draws every state of the tab in ComfyUI's own page. tab_states.mjs has the steps.

PAGE_FRONTENDS can list further frontends like a PATH. Each is the folder static of a comfyui-frontend-package.
PAGE_STATES is a regular expression that selects states by name.
"""

import json
import os
import pathlib
import subprocess
import unittest

from world import FLAGS, World

HERE = pathlib.Path(__file__).parent


class TabStates(unittest.TestCase):
    world: World

    def draw(self, comfy, scenes, out):
        out.mkdir(parents=True, exist_ok=True)
        only = os.environ.get("PAGE_STATES", "")
        settings = json.dumps(
            {"url": f"http://127.0.0.1:{comfy.port}", "scenes": scenes, "out": str(out), "only": only}
        )
        command = ["node", HERE / "tab_states.mjs"]
        done = subprocess.run(command, input=settings, text=True, capture_output=True, timeout=900, check=False)
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)

    def test_every_state(self):
        world = self.world
        scenes = json.loads(subprocess.check_output([world.python, "-B", HERE.with_name("tab_scenes.py")]))
        out = pathlib.Path(os.environ.get("PAGE_SCREENSHOTS", world.folder))
        self.draw(world.comfy, scenes, out / "states")
        for index, root in enumerate(filter(None, os.environ.get("PAGE_FRONTENDS", "").split(os.pathsep))):
            with self.subTest(frontend=root):
                comfy = world.boot(f"frontend-{index}", [*FLAGS, "--front-end-root", os.path.abspath(root)])
                try:
                    self.draw(comfy, scenes, out / f"states-{index}")
                finally:
                    comfy.stop()

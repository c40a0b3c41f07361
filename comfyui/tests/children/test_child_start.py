# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A real child starts through the main.py of the double, and its failures reach the tab and the report."""

import json
import unittest

from rig import SECOND_GPU, SWITCH_ON, Rig

# Only the child reads these changes, because ComfyUI is running already.
BROKEN_START = "import comfy.options\nraise TypeError(\"start_comfyui() needs 'asset_manager'\")\n"


class ChildStart(unittest.TestCase):
    def setUp(self):
        self.rig = Rig(settings={}, has_two_gpus=True)
        self.addCleanup(self.rig.close)

    def read_failures(self):
        return self.rig.plan(10)["status"]["failures"]

    def test_failed_start_is_shown_and_a_repaired_comfyui_becomes_ready(self):
        rig = self.rig
        main_source = (rig.root / "main.py").read_text(encoding="utf-8")
        (rig.root / "main.py").write_text(BROKEN_START, encoding="utf-8")
        preview = rig.comfyui.folder / "temp" / "preview.png"
        preview.touch()
        rig.write_settings(SWITCH_ON)
        rig.comfyui.wait_until("it has stopped trying", lambda: any(f["is_stopped"] for f in self.read_failures()))
        self.assertEqual(rig.plan(10)["children"], 0)
        self.assertRegex(rig.read_status()["readiness"]["text"], "^The child process cannot start")
        report = rig.comfyui.request("/distorch/report")
        self.assertEqual(len(report["failures"]), 2)
        failure = report["failures"][0]
        self.assertEqual(failure["stage"], "start")
        self.assertEqual(failure["error"], "TypeError: start_comfyui() needs 'asset_manager'")
        self.assertEqual(failure["traceback"][-1], "main.py:2 in <module>")
        self.assertNotIn(str(rig.folder), json.dumps(report))

        (rig.root / "main.py").write_text(main_source, encoding="utf-8")
        rig.comfyui.request("/distorch/retry", {})
        rig.wait_for_status("the test job has passed", lambda status: status["readiness"]["state"] == "ready")
        self.assertEqual([pc["name"] for pc in rig.read_status()["readiness"]["pcs"]], [SECOND_GPU])
        self.assertTrue(preview.exists(), "the child has emptied ComfyUI's temporary folder")

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A ComfyUI in which a name of the boundary table is missing makes every image, and the tab names the cause."""

import json
import os
import subprocess
import sys
import tempfile
import unittest

import missing_names

DOUBLE = missing_names.PACK / "tests" / "double"
NAMES = {entry.name for entry in missing_names.ENTRIES}


class MissingNames(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        environment = {name: value for name, value in os.environ.items() if not name.startswith("DISTORCH_")}
        with tempfile.TemporaryDirectory() as scratch:
            command = [sys.executable, "-B", missing_names.__file__, str(DOUBLE), scratch, "99.0"]
            process = subprocess.run(command, capture_output=True, text=True, env=environment, check=False)
        if process.returncode:
            raise AssertionError(process.stderr)
        result = json.loads(process.stdout)
        cls.notices = result["notices"]
        cls.intact, *cls.starts = result["starts"]

    def test_an_intact_comfyui_has_no_notice(self):
        self.assertEqual(self.notices.get("error") or self.notices[""], {})
        self.assertEqual((self.intact.get("error"), self.intact.get("is_made")), (None, True))
        self.assertNotIn("turned_off", self.intact["tab"])

    def test_each_missing_name_is_named_for_each_of_its_features(self):
        for entry in missing_names.ENTRIES:
            with self.subTest(entry.name):
                self.assertIn(f"because {entry.name} is missing in ", self.notices[entry.name][entry.feature.name])

    def test_a_private_name_of_the_clusters_models_leaves_the_switch_on(self):
        self.assertEqual(set(self.notices["comfy.model_patcher.ModelPatcher._load_list"]), {"MODELS"})
        notices = self.notices["comfy.model_patcher.ModelPatcher.clone"]
        self.assertRegex(notices["LOOKAHEAD"], "queued prompts ahead is turned off, because .*clone is missing")

    def test_comfyui_makes_the_image(self):
        self.assertEqual({name for start in self.starts for name in start["names"]}, NAMES)
        for start in self.starts:
            with self.subTest(start["names"][0]):
                self.assertEqual((start.get("error"), start.get("is_made")), (None, True))
                if start["names"][0] not in missing_names.NAMES_OF_ROUTES:
                    self.assertNotIn("Traceback", start["log"])

    def test_the_tab_names_the_cause(self):
        for start in self.starts:
            for name in start["names"]:
                with self.subTest(name):
                    self.assertIn(f"{name} is missing", start["log"])
                    if name not in missing_names.NAMES_OF_ROUTES:
                        self.assertIn(f"{name} is missing", " ".join(start["tab"]["turned_off"]))

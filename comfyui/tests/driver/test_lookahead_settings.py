# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The settings of sampling ahead, from the files in which ComfyUI's page and the user store them."""

import dataclasses
import json
import os
import pathlib
import tempfile
import unittest
from unittest import mock

import sources

from comfyui.scheduler.options import Permissions, Settings
from comfyui.workers import settings


class Files(unittest.TestCase):
    def setUp(self):
        self.folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.enterContext(mock.patch.dict(os.environ, DISTORCH_TEST_USER=str(self.folder)))
        (self.folder / "default").mkdir()

    def test_each_setting_of_the_page_changes_one_field(self):
        page = "".join(file.read_text(encoding="utf-8") for file in (sources.PACK / "web").glob("*.js"))
        defaults = settings.read()
        for name, value, change in (
            ("distorch.sampleAhead", False, {"samples_ahead": False}),
            ("distorch.useOtherPCs", True, {"uses_other_gpus": True}),
            ("distorch.shareSingleImages", True, {"shares_images": True}),
            ("distorch.prepareNext", True, {"prepares_next": True}),
            ("distorch.allowedPacks", "One, two", {"permissions": Permissions(allowed=frozenset({"one", "two"}))}),
            ("distorch.declinedPacks", "One, two", {"declined_packs": frozenset({"one", "two"})}),
        ):
            with self.subTest(name):
                self.assertIn(f'"{name}"', page)
                (self.folder / "default" / "comfy.settings.json").write_text(json.dumps({name: value}), "utf-8")
                self.assertEqual(settings.read(), dataclasses.replace(defaults, **change))
                self.assertNotEqual(settings.read(), defaults)

    def test_half_written_settings_change_nothing(self):
        previous = Settings(uses_other_gpus=True)
        self.assertEqual(settings.read(previous), Settings())
        (self.folder / "default" / "comfy.settings.json").touch()
        self.assertEqual(settings.read(previous), previous)

    def test_the_list_of_nodes_is_read_as_editors_write_it(self):
        for encoding in ("utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"):
            with self.subTest(encoding):
                (self.folder / "distorch-lookahead.txt").write_text("My-Pack # reviewed\r\n\r\nStyler\n", encoding)
                self.assertEqual(settings.read().permissions, Permissions(listed=frozenset({"my-pack", "styler"})))

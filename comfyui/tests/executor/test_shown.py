# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The previews and texts that a child returns with a node's outputs."""

import json
import pathlib
import tempfile
import unittest
from unittest import mock

import folder_paths
import nodes
import numpy as np
import torch
from PIL import Image

from comfyui.node_outputs.outputs import shown

LEVELS = torch.arange(256, dtype=torch.uint8).reshape(8, 8, 4)


class Previews(unittest.TestCase):
    def setUp(self):
        self.temp = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory())) / "temp"
        self.temp.mkdir()
        self.enterContext(mock.patch.object(folder_paths, "get_temp_directory", lambda: str(self.temp)))

    def show(self, **hidden):
        return nodes.PreviewImage().run((LEVELS[None] + 0.5) / 255, **hidden)["ui"]

    def test_comfyui_writes_the_same_levels_with_its_own_prompt(self):
        metadata = {"prompt": {"of": "the user"}, "workflow": 1}
        for hidden, expected in (({"prompt": {"of": "the job"}}, metadata), ({}, {})):
            packed = shown.pack({**self.show(**hidden), "text": ["done", 2]}, (), [])
            self.assertEqual(list(self.temp.iterdir()), [])
            ui = shown.unpack(packed, {"of": "the user"}, {"workflow": 1})
            self.assertEqual(ui["text"], ["done", 2])
            (path,) = (self.temp / entry["filename"] for entry in ui["images"])
            with Image.open(path) as image:
                self.assertEqual(np.array(image).tolist(), LEVELS.tolist())
                self.assertEqual({key: json.loads(text) for key, text in image.info.items()}, expected)
            path.unlink()

    def test_the_entry_of_a_node_with_a_schema_is_a_preview(self):
        saved_result = type("SavedResult", (dict,), {})
        self.assertTrue(shown.pack({"images": list(map(saved_result, self.show()["images"]))}, (), []))

    def test_a_node_with_another_file_or_entry_stays_in_comfyui(self):
        saved = self.temp.parent / "saved.png"
        Image.new("RGB", (1, 1)).save(saved)
        Image.new("RGB", (1, 1)).save(self.temp / "clip.gif")
        for entry in (
            {"filename": "saved.png", "subfolder": "", "type": "output"},
            {"filename": "saved.png", "subfolder": "..", "type": "temp"},
            {"filename": "clip.gif", "subfolder": "", "type": "temp"},
            {"filename": "absent.png", "subfolder": "", "type": "temp"},
            ["nested"],
        ):
            self.assertIsNone(shown.pack({"images": [entry]}, (), []), entry)
        self.assertIsNone(shown.pack(self.show(), [str(saved)], []))
        self.assertTrue(saved.exists())

    def test_a_node_that_keeps_the_name_of_its_preview_stays_in_comfyui(self):
        ui = self.show()
        self.assertIsNone(shown.pack(ui, (), [[{"last": ui["images"]}]]))

    def test_a_guest_names_no_file(self):
        preview = {"pixels": LEVELS, "has_prompt": False}
        for listed in (
            [preview, {"filename": "other.png", "subfolder": "", "type": "output"}],
            [{**preview, "filename": "other.png"}],
            [{**preview, "pixels": LEVELS.float()}],
            [{**preview, "pixels": LEVELS[None]}],
            [preview] * (shown.MAX_IMAGES + 1),
            [{**preview, "pixels": LEVELS[:1, :1].expand(1 << 14, 1 << 14, -1)}],
            [{**preview, "pixels": LEVELS[:1, :1].expand(1 << 10, 1 << 10, -1)}] * 1024,
            ["x" * shown.MAX_TEXT_CHARACTERS],
            [10**5000],
            [float("nan")],
            "text",
        ):
            self.assertRaises(ValueError, shown.unpack, {"images": listed}, {}, None)
        self.assertEqual(list(self.temp.iterdir()), [])

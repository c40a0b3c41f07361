# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The example workflows, as far as no ComfyUI is needed: comfyui/tests/real has the rest."""

import json
import os
import unittest

import comfyui

FOLDER = os.path.join(os.path.dirname(os.path.dirname(os.path.abspath(__file__))), "example_workflows")


def read(*path):
    with open(os.path.join(FOLDER, *path), encoding="utf-8") as f:
        return json.load(f)


def names(folder, ending):
    return {f[: -len(ending)] for f in os.listdir(os.path.join(FOLDER, folder)) if f.endswith(ending)}


class Examples(unittest.TestCase):
    def test_three_files_each(self):
        self.assertEqual(names("", ".json"), names("api", ".json"))
        self.assertEqual(names("", ".json"), names("", ".jpg"))
        self.assertGreaterEqual(len(names("", ".json")), 19)

    def test_notes_name_every_file(self):
        for name in sorted(names("", ".json")):
            with self.subTest(name):
                (note,) = (n["widgets_values"][0] for n in read(name + ".json")["nodes"] if n["type"] == "MarkdownNote")
                values = [v for n in read("api", name + ".json").values() for v in n["inputs"].values()]
                files = {v for v in values if isinstance(v, str) and v.endswith(".safetensors")}
                files.discard("distorch_demo.safetensors")  # agents carry it
                self.assertEqual({f for f in files if f not in note}, set())
                self.assertEqual("needs no files" in note, not files)

    def test_own_nodes(self):
        """Our nodes get what they have, by name and in order."""
        for name in sorted(names("", ".json")):
            prompt = read("api", name + ".json")
            editor = {str(n["id"]): n for n in read(name + ".json")["nodes"]}
            self.assertTrue(any(n["class_type"] in comfyui.NODE_CLASS_MAPPINGS for n in prompt.values()), name)
            for key, node in prompt.items():
                with self.subTest(name, node=key):
                    for value in node["inputs"].values():
                        if isinstance(value, list):
                            self.assertIn(value[0], prompt)
                    self.assertEqual(editor[key]["type"], node["class_type"])
                    if node["class_type"] not in comfyui.NODE_CLASS_MAPPINGS:
                        continue
                    inputs = comfyui.NODE_CLASS_MAPPINGS[node["class_type"]].INPUT_TYPES()
                    known = {**inputs.get("required", {}), **inputs.get("optional", {})}
                    self.assertEqual(set(node["inputs"]) - set(known), set())
                    self.assertEqual(set(inputs.get("required", {})) - set(node["inputs"]), set())
                    own = [v for v in node["inputs"].values() if not isinstance(v, list)]
                    self.assertEqual([v for v in editor[key]["widgets_values"] if v != "randomize"][: len(own)], own)

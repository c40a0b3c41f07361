# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The pack's JavaScript, which Node.js runs in a double of ComfyUI's page."""

from __future__ import annotations

import json
import pathlib
import subprocess
import unittest

import case

from comfyui import NODE_CLASS_MAPPINGS

LOADER, PLAN = "DistorchLoadDiffusionModel", "DistorchPlan"
OLD_VALUES = ["tiny.safetensors", "default", 0, ""]  # as saved before the input precision existed


def widgets(name):
    """Returns the names and defaults of a node's widgets, in the page's order."""
    inputs = NODE_CLASS_MAPPINGS[name].INPUT_TYPES()
    return [
        (key, options.get("default"))
        for key, (kind, options) in {**inputs["required"], **inputs["optional"]}.items()
        if isinstance(kind, list) or kind in ("STRING", "FLOAT", "BOOLEAN")
    ]


class CheckDialog(unittest.TestCase):
    def test_it_names_the_choice_that_gives_the_timed_route(self):
        script = pathlib.Path(__file__).parents[1] / "check_dialog.mjs"
        self.assertIn('"All together"', subprocess.check_output(["node", script], text=True))


class PackQuestion(unittest.TestCase):
    def test_each_button_allows_only_the_packs_that_it_names(self):
        script = pathlib.Path(__file__).parents[1] / "pack_question.mjs"
        expected = {
            "Allow the ticked packs": {"allowed": ["ticked"], "declined": ["unticked"]},
            "Allow none": {"allowed": [], "declined": ["ticked", "unticked"]},
        }
        self.assertEqual(json.loads(subprocess.check_output(["node", script], text=True)), expected)


class Page(case.Connected):
    def open(self, workflow=(), prompt=None):
        cases = {"widgets": {n: widgets(n) for n in (LOADER, PLAN)}, "workflow": workflow, "prompt": prompt or {}}
        script = pathlib.Path(__file__).parents[1] / "page.mjs"
        return json.loads(subprocess.check_output(["node", script], input=json.dumps(cases), text=True))

    def test_precision_of_new_and_saved_nodes(self):
        cases = [
            (LOADER, None, "comfyui", ""),
            (PLAN, None, "comfyui", ""),
            (LOADER, OLD_VALUES, "exact", ""),
            (PLAN, OLD_VALUES, "exact", ""),
            (PLAN, [*OLD_VALUES, "the text of the last plan"], "exact", ""),
            (LOADER, [*OLD_VALUES, "comfyui", ""], "comfyui", ""),
            (PLAN, [*OLD_VALUES, "fastest", "norm=reference"], "fastest", "norm=reference"),
        ]
        opened = self.open([{"type": name, "widgets_values": values} for name, values, *_ in cases])["workflow"]
        self.assertEqual([(node["precision"], node["kernels"]) for node in opened], [c[2:] for c in cases])

    def test_only_new_loaders_record_apart(self):
        saved = [None, OLD_VALUES, [*OLD_VALUES, "comfyui", ""], [*OLD_VALUES, "comfyui", "", True]]
        opened = self.open([{"type": LOADER, "widgets_values": values} for values in saved])["workflow"]
        self.assertEqual([node["record_apart"] for node in opened], [True, False, False, True])

    def test_precision_of_prompts(self):
        prompt = {
            "1": {"class_type": LOADER, "inputs": {"model": "tiny.safetensors"}},
            "2": {"class_type": PLAN, "inputs": {"precision": "fastest"}},
            "3": {"class_type": "KSampler", "inputs": {"steps": 4}},
        }
        opened = self.open(prompt=prompt)["prompt"]
        prompt["1"]["inputs"].update(precision="exact", record_apart=False)
        self.assertEqual(opened, prompt)

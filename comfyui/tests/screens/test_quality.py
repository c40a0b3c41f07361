# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The comparison with the exact image. tests/real/quality_dialog.py checks it in ComfyUI's page."""

import json
import os
import tempfile
import types
import unittest
from unittest import mock

import case
import torch
from PIL import Image

from comfyui import NODE_CLASS_MAPPINGS, wire
from comfyui.errors import ClusterError
from comfyui.nodes import quality_prompt, quality_report, quality_timer
from comfyui.nodes import state as nodes_state
from comfyui.nodes.quality_prompt import Method
from comfyui.prompts.graph import ancestors

OUTPUTS = {"Text": "CONDITIONING", "Sample": "LATENT", "Decode": "IMAGE", "Scale": "IMAGE"}
CLASSES = {name: types.SimpleNamespace(RETURN_TYPES=(kind,)) for name, kind in OUTPUTS.items()}
CLASSES.update(NODE_CLASS_MAPPINGS, Save=types.SimpleNamespace(OUTPUT_NODE=True))


def node(kind, **inputs):
    return {"class_type": kind, "inputs": inputs}


TWO_MODELS = {
    "high": node("DistorchLoadCheckpoint", ckpt_name="high.safetensors", state_bits="2"),
    "low": node("DistorchLoadDiffusionModel", model="low.safetensors"),
    "steps": node("DistorchParallelSteps", model=["low", 0], enabled=True),
    "text": node("Text", clip=["high", 1]),
    "first": node("Sample", model=["high", 0], positive=["text", 0]),
    "draft": node("Decode", samples=["first", 0]),
    "preview": node("Save", images=["draft", 0]),
    "second": node("Sample", model=["steps", 0], latent=["first", 0]),
    "decode": node("Decode", samples=["second", 0], vae=["high", 2]),
    "scale": node("Scale", image=["decode", 0]),
    "save": node("Save", images=["scale", 0]),
}


class Rewriting(unittest.TestCase):
    def rewrite(self, method, **changed):
        return quality_prompt.rewrite({**TWO_MODELS, **changed}, CLASSES, method, "key")

    def settings(self, prompt, side, name):
        """Returns an input of the nodes that make one side's MODELs."""
        found = []
        for at in (f"first-{side}", f"second-{side}"):
            while isinstance(link := prompt[at]["inputs"].get("model"), list):
                at = link[0]
                found += [value for key, value in prompt[at]["inputs"].items() if key == name]
        return found

    def test_only_one_side_has_the_method(self):
        prompt = self.rewrite(Method(state_bits=3))
        self.assertEqual(self.settings(prompt, "method", "state_bits"), ["3", "3"])
        self.assertEqual(self.settings(prompt, "method", "enabled"), [False])
        self.assertEqual(self.settings(prompt, "exact", "state_bits"), ["off"])
        prompt = self.rewrite(Method(parallel_steps=True))
        self.assertEqual(self.settings(prompt, "method", "enabled").count(True), 2)
        self.assertEqual(self.settings(prompt, "exact", "enabled"), [False])

    def test_sides_run_in_turn_and_share_the_text(self):
        prompt = self.rewrite(Method(state_bits=3))
        self.assertEqual(prompt["key"]["inputs"]["exact"], ["decode-exact", 0])
        self.assertIn("decode-method", ancestors(prompt, ["first-exact"]))
        kinds = [n["class_type"] for n in prompt.values()]
        self.assertEqual([kinds.count(kind) for kind in ("Text", "Sample", "Save")], [1, 4, 0])

    def test_refusals(self):
        for text, changed in {
            "node low .* recorded model": {"low": node("DistorchRunOnCluster")},
            "node low .* deployment": {"low": node("DistorchLoadDiffusionModel", model="wan (deployment)")},
            "no MODEL": {"low": node("Text"), "high": node("Text")},
            "no image": {"save": node("Save", latent=["second", 0]), "preview": node("Save")},
            "node scale .* missing": {"scale": node("Unknown")},
        }.items():
            with self.subTest(text), self.assertRaisesRegex(ClusterError, text):
                self.rewrite(Method(state_bits=3), **changed)


class Rendering(case.Connected):
    def test_warm_up_is_not_timed_and_changes_nothing(self):
        model, steps = self.load(), []
        plain = self.sample(model)
        (timed,) = quality_timer.TimeSampling().attach([model], ["key"], [False])
        with mock.patch.object(model.remote, "start", wraps=model.remote.start) as start:
            self.assertTrue(torch.equal(self.sample(timed, callback=lambda step, *_: steps.append(step)), plain))
        self.assertEqual([call.args[2].forwards for call in start.call_args_list], [1, 3, 3, 3])
        self.assertEqual(steps, [0, 1, 2])
        self.assertEqual(nodes_state.sampling_times.take_seconds("key"), self.cluster.last_image.seconds)

    def compare(self, exact, method):
        inputs = {"exact": [exact], "method": [method], "state_bits": [3], "parallel_steps": [False]}
        with mock.patch.object(nodes_state.sampling_times, "take_seconds", side_effect=[2.0, 1.0]):
            return quality_report.CompareRenderings().compare(["key"], ["wan"], **inputs)["ui"]

    def test_video_sends_its_worst_frames(self):
        exact = torch.zeros(17, 4, 6, 3)
        method = exact.clone()
        method[4] = 10.5 / 255
        report = dict(headline="", visibility="", thresholds="", method="3 state bits", difference_gain=8, worst=1)
        answer = mock.patch.object(self.cluster.client(), "call", return_value=json.dumps(report))
        with tempfile.TemporaryDirectory() as folder, answer as call:
            with mock.patch("folder_paths.get_temp_directory", lambda: folder, create=True):
                ui = self.compare(exact, method)
            with Image.open(os.path.join(folder, ui["images"][2]["filename"])) as difference:
                self.assertEqual(difference.getpixel((5, 3)), (80, 80, 80))
        tensors, metadata = wire.unpack(call.call_args.args[2])
        self.assertEqual(tensors["method"].shape, (8, 3, 4, 6))
        self.assertEqual(json.loads(metadata["numbers"])[:3], [1, 5, 6])
        side = ui["distorch_comparison"][0]["sides"][1]
        self.assertEqual((side["caption"], len(side["frames"])), ("With 3 state bits: 1 s", 17))

    def test_refusals(self):
        image = torch.zeros(1, 4, 4, 3)
        for text, method in (("with the method has NaN", image / 0), ("in size", image[:, :2])):
            with self.subTest(text), self.refused(text):
                self.compare(image, method)

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A cached sampler runs again before one of the cluster's models can reach a prompt with ComfyUI's loaders."""

import dataclasses
import unittest
from unittest import mock

from prompts import CLASSES, node, plan_of, sampler, unchanged

from comfyui.executor.served import Served
from comfyui.prompts.plan import Plan


class ServedOutputs(unittest.TestCase):
    def setUp(self):
        shark = dataclasses.replace(CLASSES["KSampler"], outputs=("LATENT", "MODEL"))
        self.enterContext(mock.patch.dict(CLASSES, SharkSampler=shark))
        self.nodes = unchanged(sampler={**sampler(), "class_type": "SharkSampler"})
        self.served = Served()
        self.served.begin(self.nodes, ["save"])
        self.served.record(plan_of(self.nodes), {"sampler", "decode"}, str)

    def list_repeated(self, outputs=("save", "added"), **added):
        nodes = {**self.nodes, **added}
        self.served.begin(nodes, outputs)
        return [name for name in nodes if self.served.choose_key(name, name) != name]

    def test_sampler_runs_again_once_its_model_is_needed(self):
        with_own_model = node("KSampler", model=["model", 0], latent_image=["sampler", 0])
        self.assertEqual(self.list_repeated(added=with_own_model), [])
        self.assertEqual(self.list_repeated(["save"], added=node("KSampler", model=["sampler", 1])), [])
        self.assertEqual(self.list_repeated(added=node("KSampler", model=["sampler", 1])), ["sampler"])
        self.assertIn("(SharkSampler) runs again", self.served.describe_repetition(lambda _: False))
        self.assertEqual(self.served.describe_repetition(lambda _: True), "")

    def test_model_in_a_latent_is_followed_through_later_prompts(self):
        larger = node("LatentUpscale", samples=["sampler", 0])
        self.assertEqual(self.list_repeated(["larger"], larger=larger), [])
        self.served.record(Plan(), (), str)
        chained = node("SharkChainsampler", latent_image=["larger", 0])
        self.assertEqual(self.list_repeated(larger=larger, added=chained), ["sampler", "larger"])

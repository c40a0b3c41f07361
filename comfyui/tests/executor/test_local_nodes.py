# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Nodes that run with ComfyUI's own models outside its order, early for a queued prompt."""

import asyncio
import unittest
from unittest import mock

import nodes
import torch
from prompts import CLASSES, make_node_classes, node

from comfyui.executor import local
from comfyui.scheduler.queued import Held
from comfyui.workers.planning import files


class Nodes(unittest.TestCase):
    """The outputs of its nodes are texts that describe how they were computed."""

    def setUp(self):
        self.ran = []

    def register(self, *prompts):
        self.enterContext(mock.patch.object(nodes, "NODE_CLASS_MAPPINGS", make_node_classes(*prompts)))

    async def call(self, instance, inputs, **_):
        name = type(instance).__name__
        self.ran.append(name)
        text = f"{name}({', '.join(str(values[0]) for values in inputs.values())})"
        return [[text]] * len(CLASSES[name].outputs), {}, False, False


class EarlyNodes(Nodes):
    def test_disabled_branch_never_runs(self):
        switch = node("OtherSwitch", choice="b", a=["a", 0], b=["b", 0])
        prompt = {"a": node("TextGenerate"), "b": node("OtherWildcards"), "switch": switch}
        self.register(prompt)
        evaluator = local.Evaluator(prompt, {}, self.call, lambda _: None, lambda *_: None)
        self.assertEqual(asyncio.run(evaluator.evaluate("switch")), [["OtherSwitch(b, None, OtherWildcards())"]])
        self.assertEqual(self.ran, ["OtherWildcards", "OtherSwitch"])

    def test_output_needs_the_same_model_and_equal_data(self):
        value = node("CLIPTextEncode", clip=["clip", 0], text="a", image=["image", 0])
        inputs = {"clip": [object()], "text": ["a"], "image": [torch.ones(2)]}
        held = Held([[1]], None, inputs)
        self.assertTrue(local.is_current(held, value, {**inputs, "image": [torch.ones(2)]}))
        for change in ({"clip": [object()]}, {"text": ["b"]}, {"image": [torch.zeros(2)]}):
            self.assertFalse(local.is_current(held, value, {**inputs, **change}))
        with mock.patch.object(files, "stamp", return_value={"embedding.pt": (1,)}):
            self.assertFalse(local.is_current(held, value, inputs))

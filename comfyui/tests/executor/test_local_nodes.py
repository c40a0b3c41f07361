# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Nodes that run with ComfyUI's own models outside its order: early for a queued prompt, or after a lost cluster."""

import asyncio
import types
import unittest
from unittest import mock

import execution
import nodes
import torch
from prompts import CLASSES, make_node_classes, node, plan_of, unchanged

from comfyui.errors import ClusterError
from comfyui.lookahead.core.queued import Held, Queued
from comfyui.lookahead.driver.planning import files
from comfyui.lookahead.executor import local, substitution
from comfyui.lookahead.executor.fallback import Fallback, _describe_cause
from comfyui.prompts import graph


class Cache(dict):
    get_local = dict.get
    set_local = dict.__setitem__


class Nodes(unittest.TestCase):
    """The outputs of its nodes are texts that describe how they were computed."""

    def setUp(self):
        self.ran = []
        self.failing_class = ""

    def register(self, *prompts):
        self.enterContext(mock.patch.object(nodes, "NODE_CLASS_MAPPINGS", make_node_classes(*prompts)))

    async def call(self, instance, inputs, **_):
        name = type(instance).__name__
        self.ran.append(name)
        text = f"{name}({', '.join(str(values[0]) for values in inputs.values())})"
        if name == self.failing_class and "DistorchLoadDiffusionModel" in text:
            raise RuntimeError("attic does not answer; queue the prompt again")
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


class Fallbacks(Nodes):
    def run_substituted(self, failing_class, cached=()):
        """Runs a prompt as ComfyUI's executor does. Returns the output of its decoder, and the fallback's reason."""
        prompt = unchanged(
            words=node("OtherWildcards"),
            lora=node("LoraLoader", model=["model", 0], name=["words", 0]),
            sampler=node("KSampler", model=["lora", 0], positive=["text", 0]),
        )
        plan = plan_of(prompt)
        placement = substitution.Placement("attic", (), frozenset(plan.child_prompt))
        made = substitution.substitute(prompt, plan, placement, set(plan.digests.values()), 0)
        self.register(prompt, made.nodes)
        self.failing_class = failing_class
        cache = Cache({made.copies[name]: execution.CacheEntry(None, [[f"cached {name}"]]) for name in cached})
        order = types.SimpleNamespace(get_cache=lambda source, _: cache[source])
        fallback = Fallback(Queued("", 0, prompt, plan, {}), made, cache)
        with self.assertLogs("distorch", "WARNING") as logs:
            for name in graph.ancestors(made.nodes, ["decode"]):
                cls = nodes.NODE_CLASS_MAPPINGS[made.nodes[name]["class_type"]]
                inputs = execution.get_input_data(made.nodes[name]["inputs"], cls, name, order)[0]
                cache[name] = execution.CacheEntry(None, asyncio.run(fallback.run(name, self.call, cls(), inputs))[0])
        self.assertEqual(len(logs.output), 1)
        return cache["decode"].outputs[0][0], fallback.reason

    def test_running_node_continues_on_the_cached_local_model(self):
        result, reason = self.run_substituted("KSampler", cached=["lora", "vae"])
        expected = r"^VAEDecode\(KSampler\(cached lora, CLIPTextEncode\(DistorchLoadCLIP.*, cached vae\)$"
        self.assertRegex(result, expected)
        self.assertEqual({name for name in self.ran if self.ran.count(name) > 1}, {"KSampler"})
        self.assertEqual(reason, "attic does not answer")

    def test_local_model_is_built_without_running_data_nodes_again(self):
        result, _ = self.run_substituted("KSampler")
        self.assertIn("KSampler(LoraLoader(UNETLoader(large.safetensors, default), OtherWildcards())", result)
        self.assertEqual([self.ran.count(name) for name in ("OtherWildcards", "CLIPTextEncode", "UNETLoader")], [1] * 3)

    def test_the_cause_names_the_pc_instead_of_the_deployment(self):
        causes = (
            (
                ClusterError("deployment x is infeasible: none", "conflict", {"feasible": False}),
                "attic has left, or has",
            ),
            (ClusterError("deployment x: run distorch resume", "paused"), "attic is paused"),
            (ClusterError("distorch, deployment x, step 1: node attic lost; retry", "unavailable"), "node attic lost"),
        )
        for error, cause in causes:
            self.assertTrue(_describe_cause(error, "attic").startswith(cause), cause)

    def test_refused_loader_is_replaced_by_the_users(self):
        result, _ = self.run_substituted("DistorchLoadDiffusionModel")
        self.assertIn("LoraLoader(UNETLoader(", result)
        self.assertEqual((self.ran.count("LoraLoader"), self.ran.count("KSampler")), (1, 1))

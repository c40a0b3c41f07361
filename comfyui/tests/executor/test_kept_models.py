# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""ComfyUI's cache keeps the models of the next prompts while it runs one with another model."""

import types
import unittest
from unittest import mock

import torch
from prompts import node, plan_of, sampler, unchanged
from scripted import SWITCH_ON, Script

from comfyui.executor.running import RunningPrompt
from comfyui.executor.substituter import Substituter, _list_model_nodes
from comfyui.executor.turn import Turn
from comfyui.node_outputs.calls.keys import Keys
from comfyui.node_outputs.calls.tracking import History, Tracker
from comfyui.scheduler.actions import Placement
from comfyui.scheduler.gpus import Household
from comfyui.scheduler.queued import Queued
from comfyui.workers.hardware import memory


class AlternatingModels(Script):
    SETTINGS = SWITCH_ON

    def setUp(self):
        super().setUp()
        self.checks = mock.Mock(note_workflow=lambda *_: False)
        self.tracker = Tracker()
        self.module = torch.nn.Identity()
        self.tracker._histories[self.module] = History()

    def decide(self, event, seconds):
        return types.SimpleNamespace(choice=mock.Mock(), job=None, reason="")

    def list_kept(self, names):
        """Runs a queue with these models. Returns the models of other prompts that each prompt keeps in the cache."""
        loaders = (node("UNETLoader", unet_name=f"{name}.safetensors", weight_dtype="default") for name in names)
        self.enqueue([self.prompt(seed, model=loader) for seed, loader in enumerate(loaders)])
        self.tick()
        substituter = Substituter()
        kept = []
        for name in names:
            entry = self.queue.pop(0)
            item = self.take_prompt(entry.prompt, entry.id)
            keys = types.SimpleNamespace(get_data_key=lambda node_id, name=name: (node_id, name))
            cache = types.SimpleNamespace(cache_key_set=keys, get_local=lambda node_id: None)
            turn = Turn(self, substituter, Keys(self.tracker), None, RunningPrompt(item, mock.Mock()), cache)
            held = getattr(turn.prepare(), "cache_keys", {}).values()
            self.assertLessEqual({node_id for node_id, _ in held}, set(item.plan.movable))
            kept.append("".join(model for node_id, model in held if node_id == "model"))
            turn.end()
            self.end()
            self.tick()
        return kept

    def test_a_model_stays_until_its_last_prompt(self):
        self.assertEqual(self.list_kept("ababcb"), ["", "a", "b", "", "b", ""])

    def test_a_model_does_not_stay_for_a_distant_prompt(self):
        self.assertEqual(self.list_kept("abcda"), [""] * 5)

    def test_nothing_stays_without_ram(self):
        with mock.patch.object(memory, "find_model_ram_shortage", lambda size: "it needs RAM"):
            self.assertEqual(self.list_kept("aba"), [""] * 3)

    def test_two_models_need_no_ram_for_a_third(self):
        with mock.patch.object(memory, "find_model_ram_shortage", side_effect=["", "", "it needs RAM"]):
            self.assertEqual(self.list_kept("abab"), ["", "a", "b", ""])

    def test_nothing_stays_after_a_node_may_have_written_into_a_model(self):
        self.tracker._distrust(self.module, "MergeInPlace")
        self.assertEqual(self.list_kept("aba"), [""] * 3)

    def test_only_pure_patches_of_a_kept_model_stay_with_it(self):
        lora = node("LoraLoader", model=["model", 0], clip=["clip", 0], lora_name="style.safetensors")
        stack = node("OtherStack", model=["lora", 0], clip=["clip", 0])
        plan = self.take_prompt(self.prompt(1, lora=lora, stack=stack, sampler=sampler(model=["stack", 0]))).plan
        self.assertEqual(_list_model_nodes(plan), {*plan.movable, "lora"})

    def test_nothing_stays_without_another_gpu(self):
        self.household = Household()
        self.assertEqual(self.list_kept("aba"), [""] * 3)


class MissedJob(unittest.TestCase):
    def test_comfyuis_encoding_is_not_taken_for_the_next_jobs(self):
        prompt = unchanged()
        item = Queued("", 0, prompt, plan_of(prompt), {})
        nodes = item.plan.split.nodes
        placement = Placement("attic", (), nodes, keeps_loaders=True, adoptable=frozenset({"text", "sampler"}))
        substituter = Substituter()
        texts = []
        for has_missed in (False, True, False):
            found = substituter.substitute(item, placement)
            texts.append(found.nodes["text"])
            substituter.record(item.plan, found, has_missed, mock.Mock())
        self.assertEqual([text == texts[0] for text in texts], [True, True, False])

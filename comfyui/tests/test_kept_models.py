# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""ComfyUI's cache keeps the models of the next prompts while it runs one with another model."""

import types
from unittest import mock

from prompts import node
from scripted import SWITCH_ON, Script

from comfyui.lookahead.core.gpus import Household
from comfyui.lookahead.driver import memory
from comfyui.lookahead.executor.running import RunningPrompt
from comfyui.lookahead.executor.substituter import Substituter
from comfyui.lookahead.executor.turn import Turn


class AlternatingModels(Script):
    SETTINGS = SWITCH_ON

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
            turn = Turn(self, substituter, None, RunningPrompt(item, mock.Mock()), cache)
            held = getattr(turn.prepare(), "cache_keys", {}).values()
            self.assertNotIn("sampler", [node_id for node_id, _ in held])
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

    def test_nothing_stays_without_another_gpu(self):
        self.household = Household()
        self.assertEqual(self.list_kept("aba"), [""] * 3)

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Forwards carry the number of steps and the prompt's beginning."""

from __future__ import annotations

import types
import unittest
import urllib.parse
from typing import Any
from unittest import mock

import case
import server

from comfyui.cluster import client
from comfyui.comfy_internals.host import progress

NODES: dict[str, Any] = {
    "1": {"inputs": {"text": "<b>猫</b>\r\nat dawn \ud800" + "x" * 500, "clip": ["9", 0]}},
    "2": {"inputs": {"text": "blurry"}},
    "3": {"inputs": {"conditioning": ["1", 0], "guidance": 3.5}},
    "4": {"inputs": {"negative": ["2", 0], "positive": ["3", 0]}},
    "5": {"inputs": {"conditioning": ["5", 0]}},
}


class Describe(unittest.TestCase):
    def test_unknown_nodes_and_cycles_have_no_prompt(self) -> None:
        for node in ("5", "9", None):
            self.assertEqual(progress.find_prompt(NODES, node), "")

    def test_loras_are_named_in_their_order(self) -> None:
        nodes: dict[str, Any] = {
            "1": {"inputs": {"lora_name": "styles\\ink.safetensors", "model": ["0", 0]}},
            "2": {"inputs": {"lora_name": "off.safetensors", "strength_model": 0, "model": ["1", 0]}},
            "3": {"inputs": {"lora_name": "film.safetensors", "model": ["2", 0]}},
            "4": {"inputs": {"guider": ["3", 0]}},
        }
        self.assertEqual(progress.find_loras(nodes, "4"), ["ink", "film"])

    def test_every_model_call_is_a_step(self) -> None:
        def sample_heun() -> None: ...

        self.assertEqual(progress.count_steps(None, [3, 2, 1, 0]), 3)
        self.assertEqual(progress.count_steps(types.SimpleNamespace(sampler_function=sample_heun), [3, 2, 1, 0]), 5)
        self.assertEqual(progress.count_steps(None, []), 0)


class Sampling(case.Connected):
    def test_forwards_describe_their_run(self) -> None:
        queue = types.SimpleNamespace(currently_running={0: (0, "id", NODES)})
        comfy = types.SimpleNamespace(instance=types.SimpleNamespace(last_node_id="4", prompt_queue=queue))
        model = self.load()
        with (
            mock.patch.object(server, "PromptServer", comfy, create=True),
            mock.patch.object(client.Client, "call", autospec=True, side_effect=client.Client.call) as call,
        ):
            self.sample(model, steps=3)
        sent = [c.args[4] for c in call.call_args_list if c.args[2].endswith("/forward")]
        self.assertEqual([h["Distorch-Steps"] for h in sent], ["3"] * 3)
        self.assertEqual(urllib.parse.unquote(sent[0]["Distorch-Label"]), "<b>猫</b> at dawn ?".ljust(120, "x"))

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Other node packs see the user's prompt while another PC computes it. rig/packs/collector.py is such a pack."""

import json
import unittest
from unittest import mock

import execution
from rig import OTHER_PC, WITHOUT_WORKERS
from rig.scene import Scene
from rig.workflows import MODEL, make_prompt, node

from comfyui.node_outputs import user_prompt
from comfyui.prompts.graph import Rewritten
from comfyui.workers.running import adapter

RUN_ON = {"distorch_run_on": OTHER_PC}


def list_hooked(result, node_id):
    return [(event["name"], event["texts"]) for event in result.select("hooked") if event["node"] == node_id]


class Errors(unittest.TestCase):
    def test_the_users_prompt_runs_if_the_executor_cannot_be_adapted(self):
        original = {"image": node("EmptyImage", width=1, height=1)}
        rewritten = Rewritten({"image": node("Unknown")}, original, {}, {})
        for method in ("_wrap_cache", "_add_nodes"):
            executor = execution.PromptExecutor(mock.Mock())
            reasons = []
            with (
                mock.patch.object(user_prompt.Overlay, method, side_effect=AttributeError("renamed")),
                self.assertLogs("distorch", "ERROR"),
                user_prompt.running(executor, rewritten, reasons.append),
            ):
                messages = adapter.execute(adapter.Execution(executor, original, "id", {}, ["image"]))
            self.assertEqual(messages[-1][0], "execution_success")
            self.assertEqual(["renamed" in reason for reason in reasons], [True])


class Jobs(Scene):
    HAS_TWO_GPUS = True

    def test_hooks_and_hidden_inputs_have_the_users_prompt_in_both_processes(self):
        prompts = [make_prompt(text=node("DescribePrompt", tag=tag)) for tag in range(2)]
        served = self.run_and_compare(prompts)[1]
        self.assert_served(served)
        (encoding,) = served.select("encoding")
        self.assertEqual(json.loads(encoding["text"]), [prompts[1]] * 3)


class SplitModels(Scene):
    SETTINGS = WITHOUT_WORKERS  # Only a split model has replaced loaders, which the packs must not see.

    def test_a_hook_sees_the_users_loader(self):
        self.comfyui.request("/free", {"free_memory": True})
        self.rig.settle()
        loader = node("UNETLoader", unet_name=MODEL, weight_dtype="default")
        result = self.comfyui.run(make_prompt(loader=loader), **RUN_ON)
        self.assert_counts(result, 0, 4)
        self.assertEqual(list_hooked(result, "loader"), [("UNETLoader", loader["inputs"])])

    def test_a_node_follows_its_link_to_the_users_loader(self):
        self.reload_models_afterwards()
        prompt = make_prompt(name=node("NameModel", model=["loader", 0], after=["sampler", 0]))
        result = self.comfyui.run(prompt, **RUN_ON)
        self.assert_counts(result, 0, 4)
        (named,) = result.select("named")
        self.assertEqual((named["names"], named["is_local"]), ([MODEL] * 2, True))
        self.assertLessEqual({event["node"] for event in result.select("hooked")}, prompt.keys())

    def test_a_file_is_named_after_the_loaders_output(self):
        loader = node("UNet loader with Name (Image Saver)", unet_name=MODEL, weight_dtype="default")
        save = node("SaveLatent", samples=["sampler", 0], filename_prefix=["loader", 1])
        result = self.comfyui.run(make_prompt(loader=loader, save=save), **RUN_ON)
        self.assert_counts(result, 0, 4)
        self.assertEqual(result.files[0]["filename"], f"{MODEL}_00001_.json")

    def test_a_prompt_that_a_hook_edits_stays_in_comfyui(self):
        prompt = make_prompt()
        result = self.comfyui.run(prompt, steps=3, **RUN_ON)
        self.assert_local(result, 3)
        self.assertIn("another node pack changes the prompt", self.read_log())
        self.assert_like_alone([prompt], [result], steps=3)

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The base class of the tests that share one rig."""

import atexit
import functools
import unittest

from . import OTHER_PC, SWITCH_ON, Rig
from .workflows import STEPS, make_prompt

MAX_ROUNDING = 1e-4  # relative L2 error in float32. Another seed, text or model gives more than 1e-2.


@functools.cache
def start_shared_rig():
    rig = Rig()
    atexit.register(rig.close)
    rig.comfyui.wait_until("a child starts before the first request", rig.comfyui.list_child_folders)
    return rig


def measure_error(values, expected):
    return float((values - expected).norm() / expected.norm())


class Scene(unittest.TestCase):
    """Begins with an idle ComfyUI, and another PC that has the models of make_prompt. A test must leave both so."""

    SETTINGS = SWITCH_ON  # A class has WITH_AGENT if no guest may run its workflows, or if it tests the agent.
    hanging_test = ""  # after which the rig's state is unknown
    restores_models = False

    def setUp(self):
        self.assertFalse(Scene.hanging_test, "an earlier test has left the rig hanging")
        Scene.hanging_test = self.id()
        self.rig = start_shared_rig()
        self.comfyui = self.rig.comfyui
        self.log_start = len(self.comfyui.read_log())
        self.rig.write_settings(self.SETTINGS)
        self.rig.warm_up(make_prompt())
        (gpu,) = self.rig.read_status()["gpus"]
        engine = "comfyui" if self.SETTINGS.get("distorch.directJobs", True) else "agent"
        self.assertEqual(gpu["engine"], engine, gpu["engine_text"])
        self.addCleanup(self.restore_rig)

    def restore_rig(self):
        self.comfyui.request("/queue", {"clear": True})
        for gate in self.comfyui.gates.iterdir():
            self.comfyui.open_gate(gate)
        self.rig.write_settings(self.SETTINGS)
        if any(gpu["can_retry"] for gpu in self.rig.read_status()["gpus"]):  # The test has suspended the direct jobs.
            self.comfyui.request("/distorch/retry", {})
        if self.restores_models:
            self.comfyui.request("/free", {"free_memory": True})
        self.assert_served(self.rig.run_queue([make_prompt(), make_prompt()])[1])
        Scene.hanging_test = ""
        self.assertNotRegex(self.read_log(), "ERROR distorch|Logging error")

    def read_log(self):
        """Returns ComfyUI's log since this test began."""
        return self.comfyui.read_log()[self.log_start :]

    def assert_counts(self, result, local_steps, cluster_steps):
        self.assertIn("execution_success", result.messages, self.read_log())
        details = f"{self.read_log()}\n{self.rig.read_status()['records'][-3:]}"
        self.assertEqual((result.local_steps, result.cluster_steps), (local_steps, cluster_steps), details)

    def assert_local(self, result, steps=STEPS):
        self.assert_counts(result, steps, 0)

    def assert_served(self, result):
        """Asserts that ComfyUI has taken each sampler's result from the other PC."""
        self.assert_replayed(result, 0)

    def assert_replayed(self, result, steps=STEPS):
        """Asserts that the other PC had computed all steps before the prompt's turn."""
        self.assert_counts(result, 0, steps)
        self.assertEqual(result.own_forwards, 0, self.read_log())
        self.assertRegex(result.text, rf"(?m)^Made on {OTHER_PC} in [\d.]+ m?s, before its turn$")

    def reload_models_afterwards(self):
        """Is needed after a node of another pack has received the model, and may have changed it."""
        self.restores_models = True

    def assert_like_alone(self, prompts, results, **extra_data):
        """Compares results with those of ComfyUI without distorch, including the prompts in their files."""
        for prompt, result in zip(prompts, results, strict=True):
            expected = self.rig.alone.run(prompt, **extra_data)
            self.assertLess(measure_error(result.values, expected.values), MAX_ROUNDING)
            for field in ("prompt", "extra_pnginfo"):
                self.assertEqual([file[field] for file in result.files], [file[field] for file in expected.files])
            for data in result.messages.values():
                named = {*data.get("nodes", ()), *data.get("executed", ())}
                self.assertLessEqual(named, prompt.keys(), "the page would get a node that the workflow lacks")

    def run_and_compare(self, prompts, **extra_data):
        """Returns the results of Rig.run_queue, which must be those of ComfyUI alone."""
        results = self.rig.run_queue(prompts, **extra_data)
        self.assert_like_alone(prompts, results, **extra_data)
        return results

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The base classes of the tests that share a rig, whose start takes longer than most tests."""

import atexit
import functools
import unittest

from . import SWITCH_ON, TESTS, Rig
from .workflows import STEPS, make_prompt

MAX_ROUNDING = 1e-4  # relative L2 error in float32. Another seed, text or model gives more than 1e-2.
STATEFUL_PACK = TESTS / "queues" / "packs" / "remembering.py"


@functools.cache
def start_shared_rig(has_two_gpus):
    rig = Rig([STATEFUL_PACK] if has_two_gpus else [], has_two_gpus=has_two_gpus)
    atexit.register(rig.close)
    return rig


def measure_error(values, expected):
    return float((values - expected).norm() / expected.norm())


class SharedRig(unittest.TestCase):
    """Runs its tests on one of the two rigs that all modules share. It restores the settings and the probe."""

    ALSO_IN_FOLDER = "queues"  # For selection.py. Another process would have to start the rigs again.
    HAS_TWO_GPUS = False  # The worker is then a child on this PC, which may run all packs' nodes, and not a guest.

    @classmethod
    def start_rig(cls):
        """A class that needs a rig of its own overrides this."""
        return start_shared_rig(cls.HAS_TWO_GPUS)

    @classmethod
    def setUpClass(cls):
        cls.rig = cls.start_rig()
        cls.comfyui = cls.rig.comfyui
        cls.addClassCleanup(cls.rig.write_settings, SWITCH_ON)
        cls.addClassCleanup(cls.comfyui.request, "/distorch/retry", {})
        cls.addClassCleanup(cls.comfyui.request, "/probe/restore", {})


class Scene(SharedRig):
    """Begins with an idle ComfyUI, and a worker that has the models of make_prompt. A test must leave both so."""

    SETTINGS = SWITCH_ON  # A class that tests split models has WITHOUT_WORKERS.
    hanging_test = ""  # after which the rig's state is unknown
    restores_models = False

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.has_worker = cls.SETTINGS.get("distorch.directJobs", True)
        cls.rig.write_settings(cls.SETTINGS)
        if cls.has_worker and not Scene.hanging_test:
            cls.rig.warm_up(make_prompt())

    def setUp(self):
        self.assertFalse(Scene.hanging_test, "an earlier test has left the rig hanging")
        Scene.hanging_test = self.id()
        self.rig.settle()
        self.log_start = len(self.comfyui.read_log())
        self.addCleanup(self.restore_rig)

    def restore_rig(self):
        self.comfyui.request("/queue", {"clear": True})
        for gate in self.comfyui.gates.iterdir():
            self.comfyui.open_gate(gate)
        self.rig.write_settings(self.SETTINGS)
        if any(gpu["can_retry"] for gpu in self.rig.read_status()["gpus"]):  # The test has suspended the jobs.
            self.comfyui.request("/distorch/retry", {})
        if self.restores_models:
            self.comfyui.request("/free", {"free_memory": True})
        if self.has_worker:
            self.assert_served(self.rig.run_queue([make_prompt(), make_prompt()])[1])
        else:
            self.assert_local(self.comfyui.run(make_prompt()))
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
        """Asserts that the worker had computed each sampler before the prompt's turn."""
        self.assert_counts(result, 0, 0)
        self.assertEqual(result.select("forward"), [], self.read_log())
        self.assertRegex(result.text, rf"(?m)^Made on {self.rig.helper} in [\d.]+ m?s, before its turn$")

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

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Prompts that a guest child computes for a real ComfyUI, on the CPU."""

import argparse
import dataclasses
import unittest

from .checks import ADOPTED_WORKFLOWS, MIN_EFFECT, VISION_WORKFLOWS, XL
from .household import LIMIT, PACKS, Household

ONLY_CALLS = "takes only its model calls"


class GuestPrompts(unittest.TestCase):
    options: argparse.Namespace  # It has comfyui, distorch and folder.

    @classmethod
    def setUpClass(cls):
        folder = cls.options.folder / "guest"
        folder.mkdir()
        pack = folder / "sampling_wrapper.py"  # In the repository, it would count as distorch's code.
        pack.write_bytes((PACKS / pack.name).read_bytes())
        cls.home = Household(cls.options.comfyui, cls.options.distorch, folder, {pack.name: pack}, has_guest=True)
        cls.addClassCleanup(cls.home.stop)

    def serve(self, workflow):
        """Returns the result of a prompt that the guest has computed before its turn."""
        self.home.run_on_attic(workflow)
        result = self.home.run_prepared(workflow)
        self.assertEqual((result.is_served, result.used_models), (True, []), result.log)
        self.assertEqual(self.home.read_engine(), "comfyui", result.log)
        self.assertLess(result.measure_distance(self.home.run_alone(workflow)), LIMIT)
        return result

    def test_adopted_nodes_use_no_model_in_comfyui(self):
        for workflow in (*ADOPTED_WORKFLOWS[1:3], *VISION_WORKFLOWS):
            with self.subTest(workflow):
                self.assertNotIn(ONLY_CALLS, self.serve(workflow).log)

    def test_a_pack_that_only_this_pc_has_runs_around_the_guests_calls(self):
        self.addCleanup(self.home.comfy.post, "/sampling-wrapper", {"factor": None})
        self.home.comfy.post("/sampling-wrapper", {"factor": 1.0})
        served = self.serve(XL)
        self.assertIn(ONLY_CALLS, served.log)
        self.home.comfy.post("/sampling-wrapper", {"factor": 0.5})
        missed = self.home.run_prepared(XL)
        self.assertIn("other noise", missed.log)
        self.assertLess(missed.measure_distance(self.home.run_alone(XL)), LIMIT)
        self.assertGreater(missed.measure_distance(served), MIN_EFFECT)

    def test_queue(self):
        self.home.comfy.post("/settings", {"distorch.route": "attic"})
        self.addCleanup(self.home.comfy.post, "/settings", {"distorch.route": "automatic"})
        workflows = [dataclasses.replace(XL, noise_seed=seed) for seed in range(4)]
        for workflow, result in zip(workflows, self.home.run_queue(workflows)):
            self.assertTrue(result.is_served, result.log)
            self.assertLess(result.measure_distance(self.home.run_alone(workflow)), LIMIT)
        self.assertEqual(self.home.read_engine(), "comfyui")

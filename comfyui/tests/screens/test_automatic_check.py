# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The automatic check's verdicts and store. real/automatic_check.py keeps and repeats real forwards."""

import dataclasses
import math
import os
import pathlib
import tempfile
import types
import unittest
from typing import Any
from unittest import mock

import torch

from comfyui.checks import status, store, verdict
from comfyui.node_outputs.calls import model_setup
from comfyui.scheduler import gpus as core_gpus
from comfyui.workers.hardware import gpus

GPU = {
    "name": "cuda:0",
    "kind": "cuda",
    "model": "RTX 3060",
    "uuid": "GPU-1",
    "driver": "580.1",
    "class": ["torch/2.9/bf16"],
}
NODE = {"name": "attic", "version": "0.2.0", "devices": [GPU]}
ATTIC = gpus.identify_pc(NODE)
FAILURE = store.Outcome(ATTIC, "flux.safetensors", "1", "automatic", False, 1.4, 0.0)


def is_excluded(checks: store.Store, identity: core_gpus.Identity = ATTIC) -> bool:
    return checks.is_excluded(core_gpus.GPU(identity.name, identity))


class Verdicts(unittest.TestCase):
    def test_error_does_not_depend_on_the_noise_level(self) -> None:
        x, noise = torch.ones(8), torch.arange(8.0)
        for sigma in (0.01, 14.6):
            expected = [x - sigma * noise] * 2
            self.assertAlmostEqual(verdict.measure_error(x, expected, [expected[0], x - 1.1 * sigma * noise]), 0.1, 3)

    def test_one_bad_value_in_any_condition_is_not_finite(self) -> None:
        for value in (math.nan, math.inf):
            x, good, bad = torch.zeros(2), torch.ones(2), torch.tensor([1, value])
            self.assertIsNone(verdict.measure_error(x, [good, good], [good, bad]))
            self.assertEqual([verdict.is_measurable(x, output) for output in (good, bad, x)], [True, False, False])

    def test_only_an_error_above_the_limit_without_another_cause_fails(self) -> None:
        for has_other_cause, gross in ((False, "FAILED"), (True, "INCONCLUSIVE")):
            self.assertEqual(
                [verdict.judge(error, has_other_cause, 0.1).name for error in (0.0, 0.1, 0.11, None)],
                ["PASSED", "PASSED", gross, gross],
            )


class ModelChanges(unittest.TestCase):
    def make(self, strength: float = 1.0, value: float = 1.0, multiplier: float = 1.0, **members: Any) -> Any:
        schedule = types.SimpleNamespace(timestep=lambda sigma: sigma * multiplier, percent_to_sigma=float)
        patches = {
            "weight": [(strength, types.SimpleNamespace(weights=(torch.full((9, 9), value), None)), 1.0, None, None)]
        }
        members = {
            "object_patches": {"model_sampling": schedule},
            "injections": {},
            "weight_wrapper_patches": {},
            **members,
        }
        return types.SimpleNamespace(model=types.SimpleNamespace(model_sampling=schedule), patches=patches, **members)

    def test_digest_covers_loras_and_the_schedule(self) -> None:
        patchers = [
            self.make(),
            self.make(),
            self.make(strength=0.9),
            self.make(value=2.0),
            self.make(multiplier=1000.0),
        ]
        digests = [model_setup.digest_data(patcher, torch.ones(1)) for patcher in patchers]
        self.assertEqual(list(map(digests.index, digests)), [0, 0, 2, 3, 4])

    def test_patches_are_named(self) -> None:
        def find(patcher: Any, **inner: Any) -> str:
            return model_setup.find_patch(patcher, {"transformer_options": {"sample_sigmas": torch.ones(2), **inner}})

        self.assertEqual(find(self.make(), patches={"attn1": []}, wrappers={"outer_sample": {"distorch": [print]}}), "")
        self.assertEqual(find(self.make(), wrappers={"calc_cond_batch": {"distorch_shared_steps": [print]}}), "")
        self.assertIn("patches", find(self.make(), patches={"attn1": [print]}))
        self.assertIn("teacache", find(self.make(), wrappers={"diffusion_model": {"teacache": [print]}}))
        self.assertIn("bypass", find(self.make(injections={"bypass": [print]})))
        self.assertIn("diffusion_model", find(self.make(object_patches={"diffusion_model": print})))
        self.assertIn("strength", find(self.make(strength=-3.0)))


class Stores(unittest.TestCase):
    def setUp(self) -> None:
        self.path = os.path.join(self.enterContext(tempfile.TemporaryDirectory()), store.FILE)
        self.store = store.Store(self.path)
        self.store.record(FAILURE)

    def test_outcome_applies_to_one_device_driver_and_version(self) -> None:
        self.assertEqual(store.Store(self.path).list_outcomes(ATTIC), [FAILURE])
        self.assertTrue(is_excluded(store.Store(self.path)))
        devices = [
            {**GPU, **change} for change in ({"uuid": "GPU-2"}, {"driver": "590.1"}, {"class": ["torch/2.10/bf16"]})
        ]
        for change in ({"name": "cellar"}, {"version": "0.3.0"}, *({"devices": [device]} for device in devices)):
            self.assertFalse(is_excluded(self.store, gpus.identify_pc({**NODE, **change})), change)

    def test_override_of_another_comfyui_covers_only_the_known_failure(self) -> None:
        store.Store(self.path).override(ATTIC, True)
        self.store.record(FAILURE)
        self.assertFalse(is_excluded(self.store))
        self.store.record(dataclasses.replace(FAILURE, model="wan", error=None))
        self.assertTrue(is_excluded(store.Store(self.path)))
        self.assertEqual([each.model for each in self.store.list_outcomes() if not each.is_overridden], ["wan"])

    def test_passed_workflow_check_is_named_for_its_model(self) -> None:
        passed = dataclasses.replace(FAILURE, source="workflow", has_passed=True)
        for model, is_named in ((passed.model, True), ("other", False)):
            self.assertEqual(
                status.PASSED_WORKFLOW_CHECK in status.describe_gpu("attic", [passed], [model], {}, False)["lines"],
                is_named,
            )

    def test_full_store_keeps_failures(self) -> None:
        with mock.patch.object(store, "MAX_OUTCOMES", 2):
            for model in "abc":
                self.store.record(dataclasses.replace(FAILURE, model=model, has_passed=True))
        self.assertEqual([outcome.model for outcome in self.store.list_outcomes()], [FAILURE.model, "c"])

    def test_damaged_file_counts_as_empty(self) -> None:
        for text in ("", "[]", '{"outcomes": [1]}', '{"outcomes": [{"pc": {}}]}'):
            pathlib.Path(self.path).write_text(text)
            with self.assertLogs("distorch", "WARNING"):
                self.assertEqual(store.Store(self.path).list_outcomes(), [])

    def test_exclusion_holds_if_it_cannot_be_written(self) -> None:
        unwritable = store.Store(os.path.join(self.path, "below-a-file"))
        with self.assertLogs("distorch", "WARNING"):
            unwritable.record(FAILURE)
        self.assertTrue(is_excluded(unwritable))

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The automatic check's verdicts, store and scheduling. real/automatic_check.py keeps and repeats real forwards."""

import dataclasses
import math
import os
import pathlib
import sys
import tempfile
import types
import unittest
from typing import Any
from unittest import mock

import folder_paths
import test_lookahead_turn
import torch

from comfyui.checking import model_changes, status, store, verdict
from comfyui.lookahead.driver import survey as machines

GPU = {"name": "cuda:0", "kind": "cuda", "model": "RTX 3060", "uuid": "GPU-1", "driver": "580.1", "class": ["torch/2.9/bf16"]}
NODE = {"name": "attic", "version": "0.2.0", "devices": [GPU]}
ATTIC = store.identify_pc(NODE)
FAILURE = store.Outcome(ATTIC, "flux.safetensors", "1", "automatic", False, 1.4, 0.0)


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

    def test_only_a_gross_error_without_another_cause_fails(self) -> None:
        for has_other_cause, gross in ((False, "FAILED"), (True, "INCONCLUSIVE")):
            self.assertEqual([verdict.judge(error, has_other_cause).name for error in (0.0, 0.5, 0.51, None)], ["PASSED", "PASSED", gross, gross])


class ModelChanges(unittest.TestCase):
    def make(self, strength: float = 1.0, value: float = 1.0, multiplier: float = 1.0, **members: Any) -> Any:
        schedule = types.SimpleNamespace(timestep=lambda sigma: sigma * multiplier, percent_to_sigma=float)
        patches = {"weight": [(strength, types.SimpleNamespace(weights=(torch.full((9, 9), value), None)), 1.0, None, None)]}
        members = {"object_patches": {"model_sampling": schedule}, "injections": {}, "weight_wrapper_patches": {}, **members}
        return types.SimpleNamespace(model=types.SimpleNamespace(model_sampling=schedule), patches=patches, **members)

    def test_digest_covers_loras_and_the_schedule(self) -> None:
        patchers = [self.make(), self.make(), self.make(strength=0.9), self.make(value=2.0), self.make(multiplier=1000.0)]
        digests = [model_changes.digest_data(patcher, torch.ones(1)) for patcher in patchers]
        self.assertEqual(list(map(digests.index, digests)), [0, 0, 2, 3, 4])

    def test_patches_are_named(self) -> None:
        def find(patcher: Any, **inner: Any) -> str:
            return model_changes.find_patch(patcher, {"transformer_options": {"sample_sigmas": torch.ones(2), **inner}})

        self.assertEqual(find(self.make(), patches={"attn1": []}, wrappers={"outer_sample": {"distorch": [print]}}), "")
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
        self.assertEqual(store.Store(self.path).find_exclusion(ATTIC), FAILURE)
        devices = [{**GPU, **change} for change in ({"uuid": "GPU-2"}, {"driver": "590.1"}, {"class": ["torch/2.10/bf16"]})]
        for change in ({"name": "cellar"}, {"version": "0.3.0"}, *({"devices": [device]} for device in devices)):
            self.assertIsNone(self.store.find_exclusion(store.identify_pc({**NODE, **change})), change)

    def test_override_of_another_comfyui_covers_only_the_known_failure(self) -> None:
        store.Store(self.path).override(ATTIC, True)
        self.store.record(FAILURE)
        self.assertIsNone(self.store.find_exclusion(ATTIC))
        self.store.record(dataclasses.replace(FAILURE, model="wan", error=None))
        self.assertEqual(store.Store(self.path).find_exclusion(ATTIC).model, "wan")

    def test_passed_workflow_check_is_named_for_its_model(self) -> None:
        passed = dataclasses.replace(FAILURE, source="workflow", has_passed=True)
        for model, is_named in ((passed.model, True), ("other", False)):
            self.assertEqual(status.PASSED_WORKFLOW_CHECK in status.describe_pc(ATTIC, [passed], [model], {}, False)["lines"], is_named)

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
        self.assertEqual(unwritable.find_exclusion(ATTIC), FAILURE)


class Scheduling(test_lookahead_turn.Planning):
    SETTINGS = {"uses_other_pcs": True}
    prompt, step, warm_up = (vars(test_lookahead_turn.Switching)[name] for name in ("prompt", "step", "warm_up"))

    def setUp(self) -> None:
        super().setUp()
        folder = self.enterContext(tempfile.TemporaryDirectory())
        self.patch(mock.patch.object(folder_paths, "get_user_directory", lambda: folder))
        self.automatic, self.checker = sys.modules["comfyui.checking.automatic"], self.dispatcher.checker
        self.module.files.stamp.return_value = {"path": (1, 2)}
        self.patch(mock.patch.object(self.automatic, "files", self.module.files))
        self.replaced_code = self.enterContext(mock.patch.object(model_changes, "find_replaced_code", return_value=""))
        self.survey.household = machines.Household(("attic", "den"), ("attic",), pcs=(ATTIC,))
        self.patch(mock.patch.object(self.dispatcher._readiness, "list_due", list))
        self.warm_up()

    def offer(self, setup: str = "plain", other_cause: str = "", has_rounded_guidance: bool = False) -> bool:
        """Does what capture.py does during a sampler, and returns whether its forward was kept."""
        item, (file, _) = self.state.latest, self.automatic.identify_file("large.safetensors")
        if is_wanted := self.checker.wants_reference(item, file, setup):
            self.checker.keep(self.automatic.Reference(file, setup, item, ("model", 0), object, other_cause, b"forward", has_rounded_guidance))
        self.dispatcher._plan()
        return is_wanted

    def answer(self, error: float | None, other_cause: str = "") -> None:
        with self.assertLogs("distorch", "INFO"):
            self.receive("repeated", relative_error=error, other_cause=other_cause)
        self.assertEqual(self.child.sent[-1]["type"], "job", "the child must be able to end its run on the cluster")
        self.receive("end")

    def read(self) -> tuple[str, int]:
        """Returns the PC's state in the sidebar, and the number of checks that have started."""
        return self.checker.describe()[0]["state"], sum(message.get("targets") == [self.automatic.REPEAT_ID] for message in self.child.sent)

    def test_file_is_checked_once_for_each_revision_and_driver(self) -> None:
        self.assertEqual(self.read(), ("unchecked", 0))
        self.offer()
        self.assertEqual(self.child.sent[-1]["prompt"]["model"]["inputs"]["excludes"], "den")
        self.answer(0.01)
        self.assertEqual((self.offer("with a LoRA"), self.read()), (False, ("checked", 1)))
        self.module.files.stamp.return_value = {"path": (1, 3)}
        self.assertEqual((self.offer(), self.read()), (True, ("unchecked", 2)))
        self.answer(0.01)
        self.survey.household = dataclasses.replace(self.survey.household, pcs=(ATTIC._replace(driver="590.1"),))
        self.dispatcher._plan()
        self.assertEqual(self.read(), ("unchecked", 3))

    def test_prompt_cancels_a_check_until_comfyui_is_idle(self) -> None:
        self.offer()
        running = self.begin(self.prompt(1))
        self.assertEqual(self.child.sent[-1]["type"], "cancel")
        self.receive("end", error="interrupted")
        self.assertEqual(self.read(), ("unchecked", 1))
        self.dispatcher.end(running, is_success=True)
        self.dispatcher._plan()
        self.assertEqual(self.read(), ("unchecked", 2))

    def test_difference_with_another_cause_waits_for_another_setup(self) -> None:
        for count, (here, there, code) in enumerate((("a patch", "", ""), ("", "a LoRA", ""), ("", "", "a pack")), 1):
            self.replaced_code.return_value = code
            self.offer(str(count), here)
            self.answer(None, there)
            self.assertEqual((self.offer(str(count)), self.read()), (False, ("unchecked", count)))
            self.assertIn(f"but {here}{there}{code} may be", self.checker.describe()[0]["lines"][0])

    def test_rounded_guidance_explains_only_a_moderate_error(self) -> None:
        for error, state in ((0.6, "unchecked"), (1.0, "excluded")):
            self.offer(str(error), has_rounded_guidance=True)
            self.answer(error)
            self.assertEqual(self.read()[0], state)
        self.assertFalse(verdict.is_within_guidance_rounding(None))

    def test_failed_job_excludes_no_pc_and_is_repeated_on_request(self) -> None:
        self.offer()
        self.receive("end", error="out of memory")
        self.assertEqual(self.read(), ("unchecked", 1))
        self.assertIn("out of memory", self.checker.describe()[0]["lines"][0])
        self.assertEqual([self.checker.act("attic", action) for action in (status.USE, status.AGAIN)], [False, True])
        self.dispatcher._plan()
        self.assertEqual(self.read(), ("unchecked", 2))

    def test_excluded_pc_gets_no_job_until_the_override(self) -> None:
        self.offer()
        self.answer(1.4)
        self.start([self.prompt(1), self.prompt(2)])
        self.assertEqual((self.read(), self.started()), (("excluded", 1), []))
        self.checker.act("attic", status.USE)
        self.dispatcher._plan()
        self.assertEqual((self.read(), self.started()), (("used anyway", 1), ["1"]))

    def test_exclusion_discards_finished_answers_and_encoded_texts(self) -> None:
        self.start([self.prompt(1)])
        (job,) = self.state.jobs.values()
        job.answers.add("text", b"wrong", None, 0.0, 0.0)
        self.step(range(1, 5), there=True)
        self.receive("end")
        epoch = self.dispatcher._make_epoch(job)
        self.assertEqual((len(job.answers), self.dispatcher._parts.find(("text",))), (1, b"wrong"))
        store.open_store().record(FAILURE)
        self.dispatcher.apply_exclusions()
        self.assertEqual((len(job.answers), self.dispatcher._parts.find(("text",)), self.begin_next().replay), (0, None, None))
        self.assertNotEqual(self.dispatcher._make_epoch(job), epoch)

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""When the automatic check runs, and what follows from its result. The real Checker is connected to a script."""

import dataclasses
import os
import tempfile
from unittest import mock

from scripted import SECOND_GPU, Script, make_gpu, node_error

from comfyui.checking import automatic, model_changes, status, verdict
from comfyui.lookahead.core import actions, events
from comfyui.lookahead.core.gpus import Household
from comfyui.lookahead.core.workers.job import Purpose
from comfyui.lookahead.driver.effects import Effects
from comfyui.lookahead.driver.job_data.preparation import JobData, Preparer
from comfyui.lookahead.driver.planning import files
from comfyui.lookahead.view import health


class WithChecker(Script):
    GPU = SECOND_GPU

    def setUp(self):
        super().setUp()
        self.enterContext(mock.patch.object(Preparer, "_find_direct_obstacle", return_value=""))
        folder = self.enterContext(tempfile.TemporaryDirectory())
        self.enterContext(mock.patch.dict(os.environ, DISTORCH_TEST_USER=folder))
        self.enterContext(mock.patch.object(files, "read_revisions", return_value={}))
        self.stamp = self.enterContext(mock.patch.object(files, "stamp", return_value={"path": (1, 2)}))
        self.replaced_code = self.enterContext(mock.patch.object(model_changes, "find_replaced_code", return_value=""))
        self.checker = automatic.Checker()
        self.effects = Effects(self.post, None, None, None, None, self.checker)
        self.warm_up()

    def read_cluster(self):
        latest = self.state.latest
        self.household = dataclasses.replace(self.household, excluded=self.checker.list_excluded(self.household.gpus))
        self.facts["checks"] = self.checker.list_due(
            self.household, latest.plan.files if latest else frozenset(), self.state.pool.direct_gpus
        )
        super().read_cluster()

    def prepare(self, action):
        if action.job.purpose is not Purpose.CHECK:
            return super().prepare(action)
        data = JobData(action.job)
        self.effects.jobs[action.job.id] = data
        return self.effects.preparer.prepare(action, data)

    def carry_out(self, action):
        super().carry_out(action)
        if isinstance(action, actions.FailCheck):
            self.checker.note_failure(action.subject, action.note)

    def offer(self, setup="plain", other_cause="", has_rounded_guidance=False):
        """Does what capture.py does during a sampler, and returns whether its forward was kept."""
        item = self.state.latest
        file, _ = automatic.identify_file("large.safetensors")
        if is_wanted := self.checker.wants_reference(item, file, setup):
            fields = (file, setup, item, ("model", 0), object, other_cause, b"forward", has_rounded_guidance)
            self.checker.keep(automatic.Reference(*fields))
        self.tick()
        return is_wanted

    def send_answer(self, error, other_cause=""):
        message = {"type": "repeated", "id": self.job.id, "relative_error": error, "other_cause": other_cause}
        with self.assertLogs("distorch", "INFO"):
            self.effects.children._receive(self.child, None, message, b"")
        self.tick()

    def answer(self, error, other_cause=""):
        self.send_answer(error, other_cause)
        if self.describe()["state"] != "excluded":
            self.assertEqual(self.list_cancelled(), [], "a check with a result ends by itself")
        if self.job is not None:
            self.end_job()

    def describe(self):
        return self.checker.describe(self.household, True)[0]

    def read(self):
        """Returns the GPU's state in the tab, and the number of checks that have started."""
        return self.describe()["state"], len(self.list_sent(Purpose.CHECK))


class Checks(WithChecker):
    def test_file_is_checked_once_for_each_revision_and_driver(self):
        self.assertEqual(self.read(), ("unchecked", 0))
        self.offer()
        request = self.effects.jobs[self.job.id].request
        self.assertEqual(request["targets"], [automatic.REPEAT_ID])
        self.answer(0.01)
        self.assertEqual((self.offer("with a LoRA"), self.read()), (False, ("checked", 1)))
        self.stamp.return_value = {"path": (1, 3)}
        self.assertEqual((self.offer(), self.read()), (True, ("unchecked", 2)))
        self.answer(0.01)
        identity = self.GPU.identity._replace(driver="590.1")
        self.household = Household((dataclasses.replace(self.GPU, identity=identity),))
        self.tick()
        self.assertEqual(self.read(), ("unchecked", 3))

    def test_prompt_cancels_a_check_until_comfyui_is_idle(self):
        self.offer()
        self.begin(self.prompt(1))
        self.assertEqual(self.list_cancelled(), self.list_sent(Purpose.CHECK))
        self.end_job(node_error("interrupted"))
        self.assertEqual(self.read(), ("unchecked", 1))
        self.end()
        self.tick()
        self.assertEqual(self.read(), ("unchecked", 2))

    def test_difference_with_another_cause_waits_for_another_setup(self):
        for count, (here, there, code) in enumerate((("a patch", "", ""), ("", "a LoRA", ""), ("", "", "a pack")), 1):
            self.replaced_code.return_value = code
            self.offer(str(count), here)
            self.answer(None, there)
            self.assertEqual((self.offer(str(count)), self.read()), (False, ("unchecked", count)))
            self.assertIn(f"but {here}{there}{code} may be", self.describe()["lines"][0])

    def test_an_unequal_gpus_limit_follows_from_rounding(self):
        for revision, (error, state) in enumerate(((0.06, "checked"), (0.07, "excluded"))):
            self.stamp.return_value = {"path": (1, revision)}
            self.offer()
            self.answer(error)
            self.assertEqual(self.read()[0], state)

    def test_rounded_guidance_explains_only_a_moderate_error(self):
        for error, state in ((0.6, "unchecked"), (1.0, "excluded")):
            self.offer(str(error), has_rounded_guidance=True)
            self.answer(error)
            self.assertEqual(self.read()[0], state)
        self.assertFalse(verdict.is_within_guidance_rounding(None))

    def test_failed_job_excludes_no_gpu_and_is_repeated_on_request(self):
        self.offer()
        self.end_job(node_error("out of memory"))
        self.assertEqual(self.read(), ("unchecked", 1))
        self.assertIn("out of memory", self.describe()["lines"][0])
        self.assertTrue(self.state.has_worker(self.state.latest.plan, self.GPU.name))
        acts = [self.checker.act(self.GPU.name, action) for action in (status.USE, status.AGAIN)]
        self.assertEqual(acts, [False, True])
        self.tick()
        self.assertEqual(self.read(), ("unchecked", 2))

    def test_excluded_gpu_gets_no_job_until_the_override(self):
        self.offer()
        self.answer(1.4)
        self.start(self.prompts(2))
        self.assertEqual((self.read(), self.list_started()), (("excluded", 1), []))
        self.checker.act("attic", status.USE)
        self.tick()
        self.make_ready()
        self.assertEqual((self.read(), self.list_started()), (("used anyway", 1), ["1"]))

    def test_excluded_gpus_finished_job_is_not_used(self):
        self.start(self.prompts(1))
        self.step(there=True)
        self.end_job()
        self.post(events.ExclusionsRead(("attic",)))
        self.end()
        self.assertIsNone(self.begin(self.queue.pop().prompt))


class EqualGPU(WithChecker):
    GPU = make_gpu("den/cuda:1", is_local=True, equals_own=True, uuid="second", direct_obstacle="")

    def test_rounding_passes(self):
        self.offer()
        self.answer(0.01)
        self.assertEqual(self.read(), ("checked", 1))

    def test_an_error_of_5_percent_fails_also_with_rounded_guidance(self):
        self.offer(has_rounded_guidance=True)
        self.send_answer(0.05)
        self.assertEqual(self.read(), ("excluded", 1))

    def send_result_after_check(self, fault):
        """Returns whether the driver has stored a result that follows the built-in check at once."""
        self.start(self.prompts(1))
        job = self.job
        data = self.effects.jobs[job.id] = JobData(job, results=mock.Mock())
        child = mock.Mock(gpu=job.gpu)
        for message in ({"type": "checked", "code": "a", "fault": fault}, {"type": "node"}):
            self.effects.children._receive(self.child, child, {**message, "id": job.id}, b"")
        return data.results.note_node.called

    def test_a_result_counts_after_a_passed_built_in_check(self):
        self.assertTrue(self.send_result_after_check(None))
        self.assertEqual(self.list_cancelled(), [])

    def test_a_pass_outlasts_a_restart_until_the_code_or_the_driver_changes_or_a_fault_occurs(self):
        def restart(gpu=self.GPU):
            checker = automatic.Checker()
            checker.list_due(Household((gpu,)), frozenset(), ())
            return checker.find_checked_code(gpu.name)

        self.assertEqual(restart(), "")
        for code in ("a", "b"):
            self.checker.conclude_built_in(self.GPU.name, code, None)
            self.assertEqual((restart(), len(automatic.open_store().list_outcomes())), (code, 1))
        self.assertEqual(restart(dataclasses.replace(self.GPU, identity=self.GPU.identity._replace(driver="1"))), "")
        with self.assertLogs("distorch", "WARNING"):
            self.checker.conclude_built_in(self.GPU.name, "b", {"layer": "a layer", "error": 1.0})
        self.assertEqual(restart(), "")
        self.checker.act(self.GPU.name, status.AGAIN)
        self.assertEqual(restart(), "")

    def test_no_result_overtakes_the_cancellation_after_a_fault(self):
        with self.assertLogs("distorch", "WARNING"):
            self.assertFalse(self.send_result_after_check({"layer": "a layer", "error": None}))
        self.assertEqual(self.list_cancelled(), self.list_sent(Purpose.QUEUED))
        self.assertIn("a layer has NaN", self.describe()["lines"][0])


class UnequalGPU(WithChecker):
    GPU = dataclasses.replace(EqualGPU.GPU, equals_own=False)

    def test_an_error_of_7_percent_fails(self):
        self.offer()
        self.send_answer(0.07)
        self.assertEqual(self.read(), ("excluded", 1))

    def test_an_agent_that_has_failed_the_built_in_check_is_named_during_setup(self):
        cause = "open cuda:1: the GPU has failed the built-in check: a norm in float32 is not finite"
        lost = dataclasses.replace(self.GPU, absence="it cannot be opened", lost_cause=cause)
        self.household = Household((lost,), nodes=("den",))
        self.tick()
        self.assertEqual(health.describe_readiness(self.state)["text"], "den/cuda:1 has failed a check.")

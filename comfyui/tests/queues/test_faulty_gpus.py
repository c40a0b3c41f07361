# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""ComfyUI uses no result of a real child whose GPU fails the built-in check."""

import unittest

import script
from rig import NEW_SETUP, SWITCH_ON, Rig
from rig.workflows import MODEL, STEPS, find_seed, make_prompt, make_sampler, node


class FaultyGPU:
    HAS_TWO_GPUS = False

    @classmethod
    def setUpClass(cls):
        cls.rig = Rig(has_two_gpus=cls.HAS_TWO_GPUS)
        cls.addClassCleanup(cls.rig.close)
        cls.comfyui = cls.rig.comfyui
        cls.fault = cls.comfyui.gates / "fault"  # See add_fault in packs/probe.py.

    def setUp(self):
        self.rig.write_settings(SWITCH_ON)
        self.rig.warm_up(make_prompt())
        self.addCleanup(self.repair)

    def repair(self):
        self.fault.unlink(missing_ok=True)
        self.press("again")

    def press(self, action):
        self.comfyui.request("/distorch/check-status", {"pc": self.rig.helper, "action": action})
        self.rig.find_pcs()
        self.rig.settle()

    def read_exclusion(self):
        self.rig.wait_for_status("the GPU is excluded", lambda status: status["checks"][0]["state"] == "excluded")
        return " ".join(self.rig.read_status()["checks"][0]["lines"])

    def list_gpus(self, result):
        self.assertIn("execution_success", result.messages, self.comfyui.read_log())
        return [gpu for sampler in result.history["distorch"]["samplers"].values() for gpu in sampler["gpus"]]

    def test_a_queue_stays_in_comfyui_until_the_user_overrides_that(self):
        self.fault.write_text("1.01 after an update")
        for result in self.rig.run_queue([make_prompt() for _ in range(3)]):
            self.assertEqual((result.local_steps, result.cluster_steps), (STEPS, 0), self.comfyui.read_log())
        text = self.read_exclusion()
        self.assertIn("the encoder's norm in float32 differs from the exact result by 1.0 %", text)
        self.assertEqual(self.rig.read_status()["readiness"]["state"], "failed")
        self.press("use")
        served = self.comfyui.run(make_prompt(), distorch_run_on=self.rig.helper)
        self.assertEqual(self.list_gpus(served), [self.rig.helper], self.comfyui.read_log())

    def test_a_fault_during_the_last_job_names_only_that_image(self):
        earlier = self.comfyui.run(make_prompt(), distorch_run_on=self.rig.helper)
        self.fault.write_text("1 after an update")  # The last pass must not depend on an idle moment.
        prompt = make_prompt()
        gate = self.comfyui.close_gate("child", find_seed(prompt), 1)
        prompt_id = self.comfyui.submit(prompt, distorch_run_on=self.rig.helper)
        self.comfyui.wait_at_gate(gate)
        self.fault.write_text(script.WAIT)
        self.comfyui.open_gate(gate)
        suspect = self.comfyui.wait_for_result(prompt_id)
        self.fault.with_name("next").write_text("-1")
        self.fault.with_name("next").replace(self.fault)  # The waiting check must never see an empty file.
        text = self.read_exclusion()
        self.assertEqual([self.list_gpus(each) for each in (earlier, suspect)], [[self.rig.helper]] * 2)
        self.assertIn(f"Look at its results since its last pass: {suspect.files[0]['filename']}.", text)

    def test_no_job_begins_with_the_check_after_a_pass(self):
        self.comfyui.run(make_prompt(), distorch_run_on=self.rig.helper)
        self.fault.write_text("-1 before a job")
        served = self.comfyui.run(make_prompt(), distorch_run_on=self.rig.helper)
        self.assertEqual(self.list_gpus(served), [self.rig.helper], self.comfyui.read_log())
        self.fault.write_text("-1")
        self.comfyui.run(make_prompt(), distorch_run_on=self.rig.helper)
        self.read_exclusion()

    def test_it_shares_no_step(self):
        self.rig.write_settings(NEW_SETUP)
        self.comfyui.request("/probe/share-single-images", {"is_on": False})
        self.comfyui.request("/probe/share-steps", {"is_equal": False})
        self.addCleanup(self.comfyui.request, "/probe/share-steps", {"is_equal": None})
        self.rig.settle()
        self.fault.write_text("1.01 after an update")
        prompt = make_prompt(sampler=make_sampler(cfg=3.0, negative=["bad", 0]), bad=node("Text", text="a square"))
        self.assertEqual(self.list_gpus(self.comfyui.run(prompt)), ["this GPU"])
        self.read_exclusion()


class FaultyGuest(FaultyGPU, unittest.TestCase):
    def test_distorchs_loader_leaves_it_out_even_without_the_switch(self):
        self.fault.write_text("1.01 after an update")
        chosen = self.comfyui.run(make_prompt(), distorch_run_on=self.rig.helper)
        self.assertEqual((chosen.local_steps, chosen.cluster_steps), (STEPS, 0), "its agent must not take over")
        self.read_exclusion()
        self.rig.write_settings({})
        self.addCleanup(self.rig.write_settings, SWITCH_ON)
        loader = node("DistorchLoadDiffusionModel", model=MODEL, dtype="f32", virtual_vram_gb=0.0, allocation="")
        self.assertIn("Made on this GPU in", self.comfyui.run(make_prompt(model=loader)).text)
        loader["inputs"]["run_on"] = self.rig.helper
        error = self.comfyui.run(make_prompt(model=loader)).messages["execution_error"]["exception_message"]
        self.assertRegex(error, f"left out {self.rig.helper} after a failed check.*Use it anyway")


class FaultySecondGPU(FaultyGPU, unittest.TestCase):
    HAS_TWO_GPUS = True

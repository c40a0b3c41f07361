# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Several prompts in flight, as with --max-concurrent-workflows. Each waits in an asynchronous node."""

import itertools
import unittest

import script
from rig import SECOND_GPU, SWITCH_ON, Rig
from rig.workflows import STEPS, find_seed, make_prompt, make_sampler, node

_gates = itertools.count(1)


def make_waiting_prompt(is_before_sampler):
    wait = node("AwaitGate", samples=["latent" if is_before_sampler else "sampler", 0], gate=next(_gates))
    if is_before_sampler:
        return make_prompt(wait=wait, sampler=make_sampler(latent_image=["wait", 0]))
    return make_prompt(wait=wait, save=node("SaveLatent", samples=["wait", 0], filename_prefix="image"))


class InFlight(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.rig = Rig(flags=("--cache-classic", "--max-concurrent-workflows", "2"), has_two_gpus=True)
        cls.addClassCleanup(cls.rig.close)
        cls.comfyui = cls.rig.comfyui
        cls.rig.wait_for_status("the GPU is ready", lambda status: status["readiness"]["state"] == "ready")

    def tearDown(self):
        self.assertNotIn("ERROR distorch", self.comfyui.read_log())

    def overlap(self, prompts):
        """Has the other GPU compute two prompts, and lets both reach their gates. Returns their ids and gates."""
        self.rig.warm_up(make_waiting_prompt("wait" in prompts[0]["sampler"]["inputs"]["latent_image"]))
        gates = [self.comfyui.close_gate("parent", prompt["wait"]["inputs"]["gate"]) for prompt in prompts]
        _, held = self.rig.hold(make_prompt())
        ids = self.rig.queue_ahead(prompts)
        self.comfyui.open_gate(held)
        for gate in gates:
            self.comfyui.wait_at_gate(gate)
        self.rig.plan()  # A reading of the queue must not drop the first prompt's job.
        return ids, gates

    def assert_served(self, prompt, result):
        self.assertIn(SECOND_GPU, str(result.history.get("distorch")), self.comfyui.read_log())
        steps = [event for event in self.comfyui.read_events() if event["kind"] == "step"]
        self.assertNotIn(find_seed(prompt), [step["seed"] for step in steps])
        self.assertTrue(result.values.equal(self.rig.alone.run(prompt).values))

    def test_both_take_their_jobs_whichever_continues_first(self):
        for is_before_sampler, order in itertools.product((True, False), ((0, 1), (1, 0))):
            with self.subTest(is_before_sampler=is_before_sampler, order=order):
                prompts = [make_waiting_prompt(is_before_sampler) for _ in order]
                ids, gates = self.overlap(prompts)
                for index in order:
                    self.comfyui.open_gate(gates[index])
                    self.assert_served(prompts[index], self.comfyui.wait_for_result(ids[index]))

    def test_cancel_ends_only_its_own_prompt(self):
        for cancelled, other in ((0, 1), (1, 0)):
            prompts = [make_waiting_prompt(True) for _ in range(2)]
            ids, gates = self.overlap(prompts)
            self.comfyui.request("/interrupt", {"prompt_id": ids[cancelled]})
            for gate in gates:
                self.comfyui.open_gate(gate)
            self.assertIn("execution_interrupted", self.comfyui.wait_for_result(ids[cancelled]).messages)
            self.assert_served(prompts[other], self.comfyui.wait_for_result(ids[other]))

    def test_a_prompt_restarts_while_another_one_waits(self):
        self.addCleanup(self.comfyui.request, "/distorch/retry", {})
        self.addCleanup(self.rig.write_settings, SWITCH_ON)
        self.rig.write_settings({**SWITCH_ON, "distorch.route": "automatic"})
        chat = make_waiting_prompt(False)
        gate = self.comfyui.close_gate("parent", chat["wait"]["inputs"]["gate"])
        chat_id = self.comfyui.submit(chat)
        self.comfyui.wait_at_gate(gate)
        prompt = make_prompt()
        self.comfyui.close_gate("parent", find_seed(prompt), 0, script.OUT_OF_MEMORY)
        self.assert_served(prompt, self.comfyui.run(prompt))
        self.comfyui.open_gate(gate)
        self.assertTrue(self.comfyui.wait_for_result(chat_id).values.equal(self.rig.alone.run(chat).values))

    def test_a_prompt_that_waits_for_its_user_holds_up_no_queue(self):
        self.rig.warm_up(make_prompt())
        chat = make_waiting_prompt(True)
        gate = self.comfyui.close_gate("parent", chat["wait"]["inputs"]["gate"])
        chat_id = self.comfyui.submit(chat)
        self.comfyui.wait_at_gate(gate)
        prompts = [make_prompt(), make_prompt()]
        local, served = self.rig.run_queue(prompts)
        self.assertEqual(local.local_steps, STEPS)
        self.assert_served(prompts[1], served)
        self.comfyui.open_gate(gate)
        self.assertTrue(self.comfyui.wait_for_result(chat_id).values.equal(self.rig.alone.run(chat).values))

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Scripts for the choice between a job with node outputs and one with whole calls."""

import dataclasses

from prompts import node
from scripted import SWITCH_ON, Script, make_gpu

from comfyui.lookahead.core import events
from comfyui.lookahead.core.gpus import Household
from comfyui.lookahead.core.retries.failures import Failure
from comfyui.lookahead.reasons import Reason
from scheduler.test_direct_only import NAME, SECOND

LOADER = {"unet_name": "large.safetensors", "weight_dtype": "default"}
DETAILER = {
    "detailer": node("OtherDetailer", model=["model", 0], image=["decode", 0]),
    "save": node("Save", images=["detailer", 0]),
}
GENERATED_TEXT = {
    "words": node("TextGenerate", clip=["clip", 0]),
    "text": node("CLIPTextEncode", clip=["clip", 0], text=["words", 0]),
}


class OutputJobs(Script):
    SETTINGS = SWITCH_ON

    def setUp(self):
        super().setUp()
        self.household = Household((SECOND,))

    def run_queue(self, **changes):
        """Returns the jobs for prompts."""
        self.enqueue([self.prompt(seed, **changes) for seed in range(1, 7)])
        self.begin(self.prompt(0, **changes))
        return self.await_jobs()

    def await_jobs(self):
        for _ in range(4):
            self.tick()
            self.make_ready()
        return [job for job in self.list_sent() if job.purpose.is_for_prompt]

    def test_a_plain_workflow_keeps_its_whole_calls_until_one_has_no_key(self):
        (job,) = self.run_queue()
        self.assertFalse(job.returns_outputs)
        self.report(events.ReplayNeeded(job.id, "weight hooks"))
        self.report(events.JobEnded(job.id))
        self.assertTrue(self.await_jobs()[-1].returns_outputs)

    def test_only_this_pcs_child_runs_a_packs_costly_node(self):
        self.household = Household((make_gpu("attic", accepts_guests=True), SECOND))
        kinds = {(job.gpu, job.is_direct, job.returns_outputs) for job in self.run_queue(**DETAILER)}
        self.assertEqual(kinds, {(NAME, True, True), ("attic", False, False)})

    def test_a_packs_costly_node_gets_only_a_guest_with_its_owners_consent(self):
        gpus = make_gpu("attic", confines_guests=True), make_gpu("cellar", allows_all_nodes=True)
        self.household = Household(gpus)
        jobs = self.run_queue(**{**DETAILER, "detailer": {**DETAILER["detailer"], "class_type": "AllowedDetailer"}})
        kinds = {(job.gpu, job.is_guest, job.returns_outputs) for job in jobs}
        self.assertEqual(kinds, {("attic", False, False), ("cellar", True, True)})

    def test_a_pickle_after_the_sampler_sends_no_guest_a_job_with_node_outputs(self):
        self.household = Household((make_gpu("attic", allows_all_nodes=True),))
        detailer = node("AllowedDetailer", model=["model", 0], image=["decode", 0], detector="face.pt")
        (job,) = self.run_queue(**{**DETAILER, "detailer": detailer, "model": node("UNETLoader", **LOADER)})
        self.assertIn("loads face.pt, which is no safetensors", job.plan.output_plan.guest_obstacle)
        self.assertFalse(job.returns_outputs)

    def test_an_unlisted_node_gets_only_a_confined_guest(self):
        self.household = Household((make_gpu("attic"), make_gpu("cellar", confines_guests=True)))
        jobs = self.run_queue(model=node("LaterPatch", model=["unet", 0]), unet=node("UNETLoader", **LOADER))
        self.assertEqual({(job.gpu, job.is_guest) for job in jobs}, {("attic", False), ("cellar", True)})
        self.assertIs(self.state.explain_agent(jobs[0].plan, "attic").reason, Reason.UNCONFINED_GUEST)

    def test_a_gpu_that_holds_comfyuis_vae_takes_direct_jobs(self):
        self.household = Household((dataclasses.replace(SECOND, is_claimed=True),))
        self.assertEqual([job.is_direct for job in self.run_queue()], [True])

    def test_a_gpu_that_holds_comfyuis_vae_never_passes_to_the_agent(self):
        self.household = Household((dataclasses.replace(SECOND, is_claimed=True),))
        self.configure(allows_direct_jobs=False)
        self.assertEqual(self.run_queue(), [])

    def test_a_guest_keeps_its_whole_calls_until_one_has_no_key_in_comfyui(self):
        self.household = Household((make_gpu("attic", accepts_guests=True),))
        (job,) = self.run_queue()
        self.assertEqual((job.is_guest, job.returns_outputs), (True, False))
        self.report(events.CallMissed("weight hooks"))
        self.report(events.JobEnded(job.id))
        job = self.await_jobs()[-1]
        self.assertEqual((job.is_guest, job.returns_outputs), (True, True))

    def test_the_child_generates_its_own_text(self):
        (job,) = self.run_queue(**GENERATED_TEXT)
        self.assertEqual(job.cut.prompt["words"], GENERATED_TEXT["words"])

    def test_a_model_that_an_unknown_node_has_received_needs_node_outputs_until_it_is_loaded_again(self):
        self.tick()
        self.begin(self.prompt(8, **DETAILER))
        self.end()
        self.begin(self.prompt(9))
        self.assertIsNotNone(self.state.find_output_plan(self.state.latest.plan, NAME))
        self.report(events.CacheEmptied(False))
        self.assertIsNone(self.state.find_output_plan(self.state.latest.plan, NAME))

    def test_a_packs_node_that_fails_is_left_out_of_later_plans(self):
        (job,) = self.run_queue(**DETAILER)
        failure = Failure("node", "node detailer (OtherDetailer) tried to write a file", "")
        self.report(events.JobEnded(job.id, failure, "detailer", frozenset({"sampler", "decode"})))
        self.assertIn("OtherDetailer", self.state.plan_rules.failing_classes)
        self.assertIn(failure.summary, self.read_tab()["note"])

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Scripts for the nodes that each kind of worker gets."""

import dataclasses
from unittest import mock

from prompts import node, sampler
from scripted import SWITCH_ON, Script, make_gpu

from comfyui.scheduler import events, turn_events
from comfyui.scheduler.gpus import Household
from comfyui.scheduler.retries import backoffs
from comfyui.scheduler.retries.failures import Failure
from comfyui.scheduler.retries.proofs import GuestVersion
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
PREPROCESSED = {"image": node("LoadImage"), "depth": node("AllowedDetailer", image=["image", 0])}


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

    def test_only_this_pcs_child_runs_a_packs_costly_node(self):
        self.household = Household((make_gpu("attic", accepts_guests=True), SECOND))
        kinds = {(job.gpu, job.own_plan.runs("detailer")) for job in self.run_queue(**DETAILER)}
        self.assertEqual(kinds, {(NAME, True)})

    def test_a_packs_costly_node_gets_only_a_guest_with_its_owners_consent(self):
        gpus = make_gpu("attic", confines_guests=True), make_gpu("cellar", allows_all_nodes=True)
        self.household = Household(gpus)
        jobs = self.run_queue(**{**DETAILER, "detailer": {**DETAILER["detailer"], "class_type": "AllowedDetailer"}})
        kinds = {(job.gpu, job.is_guest, job.own_plan.runs("detailer")) for job in jobs}
        self.assertEqual(kinds, {("cellar", True, True)})

    def test_a_pickle_after_the_sampler_sends_no_guest_with_another_version_that_node(self):
        self.household = Household((make_gpu("attic", allows_all_nodes=True),))
        self.tick()
        self.report(events.GuestVersionRead("attic", GuestVersion("0.1", frozenset(), frozenset())))
        detailer = node("AllowedDetailer", model=["model", 0], image=["decode", 0], detector="face.pt")
        jobs = self.run_queue(**{**DETAILER, "detailer": detailer, "model": node("UNETLoader", **LOADER)})
        self.assertEqual(jobs, [])
        self.assertIn(
            "loads face.pt, which is no safetensors", self.state.explain_no_worker(self.state.latest.plan, "attic")
        )

    def run_pack_job(self, lacking=()):
        self.household = Household((make_gpu("attic", allows_all_nodes=True),))
        self.tick()
        self.report(events.GuestClassesRead("attic", dict.fromkeys(lacking, "the node pack poses")))
        first, *rest = (self.prompt(n, **PREPROCESSED, sampler=sampler(image=["depth", 0], seed=n)) for n in range(7))
        self.enqueue(rest)
        self.begin(first)
        return self.await_jobs()[-1]

    def test_a_guest_gets_only_the_preprocessors_that_it_has(self):
        self.assertEqual(self.run_pack_job(["AllowedDetailer"]).own_plan.guest_inputs, {"depth"})

    def test_a_preprocessor_that_fails_on_a_guest_runs_here_until_try_again(self):
        job = self.run_pack_job()
        self.assertIn("depth", job.own_plan.adoptable)
        self.assertEqual(self.state.find_job(job.plan, "attic", shares_steps=True).guest_inputs, {"depth"})
        failure = Failure("node", "node depth (AllowedDetailer) needs depth.pth, which that PC lacks", "")
        self.report(events.JobEnded(job.id, failure, "depth"))
        self.assertIn(failure.summary, self.read_tab()["note"])
        self.assertEqual(self.await_jobs()[-1].own_plan.guest_inputs, {"depth"})
        self.report(events.RetryRequested())
        self.assertEqual(self.state.plan_rules.gaps["attic"].failures, {})

    def test_a_guest_that_refuses_a_pack_job_gets_the_smaller_one_at_once(self):
        job = self.run_pack_job()
        self.report(events.JobEnded(job.id, Failure("prepare", "a job has more than 2 GiB of inputs", "")))
        self.assertEqual(self.await_jobs()[-1].own_plan.guest_inputs, {"depth"})

    def test_one_miss_of_several_pack_jobs_starts_only_the_first_backoff(self):
        job = self.run_pack_job()
        last = next(item for item in self.state.items if item.plan.key != job.plan.key)
        self.state.jobs[last.plan.key] = dataclasses.replace(job, item=last)
        self.assertEqual(len(self.state.jobs), 2)
        turn_events.jobs.distrust_guest(self.state, job, "another key")
        self.assertEqual(self.state.backoffs.wait_seconds(backoffs.identify_pack_job(job.plan, "attic")), backoffs.HOUR)

    def test_a_stale_guest_restarts_after_each_miss(self):
        self.household = Household((make_gpu("attic"),))
        job = self.run_queue()[-1]
        running = mock.Mock(job=job)
        with mock.patch.object(turn_events.jobs, "restart_child") as restart:
            for _ in range(2):
                turn_events.note_missed_call(self.state, running, events.CallMissed("a.pth", True, is_stale=True))
        self.assertEqual(restart.call_count, 2)

    def test_the_cause_of_a_miss_is_a_whole_phrase_in_the_gpus_row(self):
        self.household = Household((make_gpu("attic"),))
        turn_events.jobs.distrust_guest(self.state, self.run_queue()[-1], "a replaced function")
        self.assertEqual(self.read_tab()["gpus"][0]["worker_obstacle"], "Because of a replaced function.")

    def test_an_unlisted_node_gets_only_a_confined_guest(self):
        self.household = Household((make_gpu("attic"), make_gpu("cellar", confines_guests=True)))
        jobs = self.run_queue(model=node("LaterPatch", model=["unet", 0]), unet=node("UNETLoader", **LOADER))
        self.assertEqual({(job.gpu, job.is_guest) for job in jobs}, {("cellar", True)})
        self.assertIn("only on Linux with Landlock", self.state.explain_no_worker(jobs[0].plan, "attic"))

    def test_a_gpu_that_holds_comfyuis_vae_takes_direct_jobs(self):
        self.household = Household((dataclasses.replace(SECOND, is_claimed=True),))
        self.assertEqual(len(self.run_queue()), 1)

    def test_a_gpu_that_holds_comfyuis_vae_never_passes_to_the_agent(self):
        self.household = Household((dataclasses.replace(SECOND, is_claimed=True),))
        self.configure(allows_direct_jobs=False)
        self.assertEqual(self.run_queue(), [])

    def test_a_guest_without_consent_leaves_a_packs_later_node_to_comfyui(self):
        self.household = Household((make_gpu("attic", accepts_guests=True),))
        interpolator = node("OtherDetailer", image=["decode", 0], ckpt_name="rife.safetensors")
        (job,) = self.run_queue(**{**DETAILER, "detailer": interpolator})
        self.assertEqual((job.is_guest, job.own_plan.adoptable), (True, {"text", "sampler", "decode"}))
        self.assertNotIn("detailer", job.cut.prompt)

    def test_the_child_generates_its_own_text(self):
        (job,) = self.run_queue(**GENERATED_TEXT)
        self.assertEqual(job.cut.prompt["words"], GENERATED_TEXT["words"])

    def test_a_packs_node_that_fails_is_left_out_of_later_plans(self):
        (job,) = self.run_queue(**DETAILER)
        failure = Failure("node", "node detailer (OtherDetailer) tried to write a file", "")
        self.report(events.JobEnded(job.id, failure, "detailer", frozenset({"sampler", "decode"})))
        self.assertIn("OtherDetailer", self.state.plan_rules.failing_classes)
        self.assertIn(failure.summary, self.read_tab()["note"])

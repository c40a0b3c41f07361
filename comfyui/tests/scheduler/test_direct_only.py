# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Scripts for a workflow whose loader the agent cannot replace, so that only a worker may compute it."""

from prompts import node
from scripted import SWITCH_ON, Script, make_gpu

from comfyui.scheduler import actions, events, options
from comfyui.scheduler.gpus import Household
from comfyui.scheduler.retries.failures import Failure
from comfyui.scheduler.timing.forecast import HERE

NAME = "den/cuda:1"
SECOND = make_gpu(NAME, uuid="second", direct_obstacle="", is_local=True, device="cuda:1", memory_bytes=8, free_bytes=8)
LOADER = node("UNETLoader", unet_name="large.ckpt")
REASON = "node model (UNETLoader) loads large.ckpt, which is no safetensors or GGUF file"


class DirectOnly(Script):
    SETTINGS = SWITCH_ON

    def setUp(self):
        super().setUp()
        self.household = Household((make_gpu("attic"), make_gpu("cellar", accepts_guests=True), SECOND))

    def prompt(self, seed, **changes):
        return super().prompt(seed, model=LOADER, **changes)

    def list_prompt_jobs(self):
        return [job for job in self.list_sent() if job.purpose.is_for_prompt]

    def run_queue(self):
        self.enqueue(self.prompts(6))
        self.begin(self.prompt(0))
        for _ in range(4):
            self.tick()
            self.make_ready()

    def test_only_this_pcs_direct_child_gets_jobs(self):
        self.run_queue()
        jobs = self.list_prompt_jobs()
        self.assertEqual({job.gpu for job in jobs}, {NAME})
        self.assertEqual(jobs[0].cut.prompt["model"], LOADER)
        texts = {gpu["name"]: gpu["engine_text"] for gpu in self.read_tab()["gpus"]}
        self.assertIn("needs ComfyUI's own code", texts["attic"])
        self.assertIn("large.ckpt, which is a pickle file of over", texts["cellar"])

    def test_without_such_a_gpu_the_tab_gives_the_loaders_reason(self):
        self.household = Household((make_gpu("attic"),))
        self.configure(route=options.AUTOMATIC)
        self.run_queue()
        self.assertEqual(self.list_prompt_jobs(), [])
        tab = self.read_tab()
        self.assertIn(REASON, tab["note"])
        self.assertIn(REASON[1:], tab["route"]["next"]["reason"])

    def test_an_absent_gpu_is_not_blamed_on_the_loader(self):
        self.household = Household(())
        self.configure(route="attic")
        self.begin(self.prompt(1))
        self.assertRegex(self.chosen.route.warning, "^you chose attic, but")

    def test_a_failed_job_is_not_repeated(self):
        self.household = Household((SECOND,))
        self.run_queue()
        self.report(events.JobEnded(self.job.id, Failure("memory", "it ran out of memory", "")))
        self.run_queue()
        self.assertEqual(len(self.list_prompt_jobs()), 1)

    def test_a_choice_that_needs_the_agent_gets_a_warning(self):
        self.tick()
        for choice in ("attic", options.ALL_TOGETHER):
            self.configure(route=choice)
            self.begin(self.prompt(1))
            self.assertEqual((self.chosen.route.place, self.chosen.route.warning), (HERE, REASON))
            self.end()

    def test_a_chosen_gpu_whose_job_fails_returns_the_prompt_to_comfyui(self):
        self.household = Household((SECOND,))
        self.configure(route=NAME)
        self.tick()
        self.take_prompt(self.prompt(1))
        self.assertEqual(self.chosen.route.place, NAME)
        self.tick()
        self.make_ready()
        self.assertIs(self.ask(events.TurnReached(), actions.Decision).choice, actions.Choice.WAIT)
        self.end_job(Failure("node", "KSampler (node sampler) failed", ""))
        self.assertIs(self.ask(events.TurnReached(), actions.Decision).choice, actions.Choice.COMPUTE)
        self.assertEqual(self.state.running.route.place, HERE)

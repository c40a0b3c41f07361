# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Scripts for a second GPU in ComfyUI's PC, which belongs either to a child or to the agent."""

import dataclasses

from prompts import node, prompt, sampler
from scripted import NO_RAM, STEPS, SWITCH_ON, Script, make_gpu

from comfyui.scheduler import actions, events
from comfyui.scheduler.gpus import Household
from comfyui.scheduler.queued import RUN_ON_KEY, Held
from comfyui.scheduler.retries.failures import Failure
from comfyui.scheduler.workers import pool
from comfyui.scheduler.workers.job import Purpose
from comfyui.scheduler.workers.worker import Stage

NAME = "den/cuda:1"
SECOND = make_gpu(NAME, uuid="second", direct_obstacle="", is_local=True, device="cuda:1", memory_bytes=8, free_bytes=8)
COMPILER = Failure("node", "KSampler (node sampler) failed", "PermissionError: it tried to start the program gcc")
# A local node gets the model of the pack's sampler, so ComfyUI cannot adopt that sampler's outputs.
UNKNOWN_NODE = {
    "stack": node("OtherStack", model=["model", 0], clip=["clip", 0]),
    "detailer": node("OtherDetailer", model=["stack", 0]),
    "save": node("Save", images=["decode", 0], model=["stack", 0]),
}


class SecondGPU(Script):
    SETTINGS = SWITCH_ON

    def setUp(self):
        super().setUp()
        self.household = Household((SECOND,))

    def refused_prompt(self, seed):
        return self.prompt(seed, **UNKNOWN_NODE, sampler=sampler(seed=seed, latent_image=["detailer", 0]))

    def list_children(self):
        """Returns the UUID of each started child's GPU."""
        return [action.gpu_uuid for action in self.list_actions(actions.StartChild)]

    def read_engine(self):
        (gpu,) = self.read_tab()["gpus"]
        return gpu["engine_text"]

    def post(self, event):
        returned = super().post(event)
        on_gpu = [child for child in self.state.pool.children.values() if child.gpu == NAME]
        self.assertLessEqual(len(on_gpu), 1, "a GPU has two owners")
        return returned


class LowRAM(SecondGPU):
    def setUp(self):
        super().setUp()
        self.warm_up()
        self.facts["is_ram_low"] = True

    def test_a_single_prompt_ends_the_idle_child_and_only_a_queue_starts_another(self):
        self.begin(self.prompt(1))
        self.step(steps=[1])
        self.assertEqual([action.reason for action in self.list_actions(actions.StopChild)], ["ComfyUI needs its RAM"])
        self.facts["is_ram_low"] = False
        self.end()
        self.run_alone(2, model=node("UNETLoader", unet_name="other.safetensors", weight_dtype="default"))
        self.wait(60)
        self.assertEqual(self.list_children(), ["second"])
        self.start(self.prompts(3, first_seed=3))
        self.assertEqual(self.list_children(), ["second"] * 2)

    def test_the_first_prompt_of_a_queue_keeps_it(self):
        self.begin(self.prompt(1))
        self.tick()
        self.enqueue(self.prompts(1, first_seed=2))
        self.step()
        self.assertEqual(self.list_actions(actions.StopChild), [])

    def test_an_idle_child_ends_after_ten_minutes_and_does_not_return(self):
        self.wait(601)
        self.report(events.UserPresent())
        self.assertEqual(len(self.state.pool), 0)

    def test_an_idle_child_ends_at_once_if_other_programs_have_taken_the_ram(self):
        self.tick()
        self.assertEqual(len(self.state.pool), 1)
        self.facts["is_ram_exhausted"] = True
        self.tick()
        self.assertEqual(
            [each.reason for each in self.list_actions(actions.StopChild)], ["other programs need its RAM"]
        )
        self.facts.update(is_ram_low=False, is_ram_exhausted=False)
        self.wait(60)
        self.assertEqual(len(self.state.pool), 0)

    def test_it_stays_where_ram_is_ample(self):
        self.facts["is_ram_low"] = False
        self.run_alone(1)
        self.assertEqual(self.list_actions(actions.StopChild), [])


class Jobs(SecondGPU):
    def test_a_job_has_the_users_loaders(self):
        self.start(self.prompts(3))
        self.assertEqual(self.list_children(), ["second"])
        self.assertEqual(self.job.cut.prompt["model"], self.prompt(1)["model"])
        self.assertEqual(self.read_engine(), "It computes with ComfyUI's own code.")

    def test_it_shares_comfyuis_pinned_ram(self):
        self.start(self.prompts(3))
        self.tick()
        self.assertEqual(self.list_actions(actions.SharePinnedRAM), [actions.SharePinnedRAM(1)])
        self.assertEqual(self.list_actions(actions.SendJob)[-1].direct_children, 1)

    def test_a_gpu_without_a_worker_beside_it_gets_no_job(self):
        self.household = Household((make_gpu("attic", accepts_guests=False), SECOND))
        self.start(self.prompts(6))
        self.tick()
        self.make_ready()
        self.assertEqual({action.job.gpu for action in self.list_actions(actions.PrepareJob)}, {NAME})

    def test_a_long_step_is_no_hang(self):
        self.start(self.prompts(3))
        self.report(events.JobActive(self.job.id))
        self.stay_awake(600)
        self.assertEqual(self.list_actions(actions.StopChild), [])

    def test_unload_models_frees_its_gpu_after_the_queue(self):
        self.warm_up()
        self.enqueue(self.prompts(1))
        self.begin(self.prompt(0))
        self.tick()
        self.post(events.FreeRequested({"unload_models": True}))
        self.assertEqual(self.list_actions(actions.UnloadChild), [])
        self.begin_next()
        self.end()
        self.tick()
        self.assertEqual(len(self.list_actions(actions.UnloadChild)), 1)


class Ownership(SecondGPU):
    def assert_freed(self):
        self.assertEqual([action.frees_gpu for action in self.list_actions(actions.StopChild)], [True])

    def test_a_workflow_that_the_child_refuses_gets_no_job_and_leaves_it_its_models(self):
        self.warm_up()
        self.enqueue(map(self.refused_prompt, (1, 2, 3)))
        self.begin(self.refused_prompt(0))
        self.tick()
        self.make_ready()
        self.assertEqual((len(self.list_sent()), self.list_actions(actions.UnloadChild)), (1, []))
        self.assertIn("node detailer (OtherDetailer)", self.read_engine())
        self.assertIn("node detailer (OtherDetailer)", self.read_tab()["note"])

    def test_a_mixed_queue_does_not_restart_the_child_for_each_prompt(self):
        self.warm_up()
        self.enqueue((self.prompt if seed % 2 else self.refused_prompt)(seed) for seed in range(1, 11))
        self.begin(self.prompt(0))
        self.tick()
        for _ in range(4):
            self.step(there=True)
            self.end_job()
        self.assertEqual(self.list_children(), ["second"])
        self.assertEqual({job.own_plan.runs("sampler") for job in self.list_sent()}, {True})

    def test_a_split_model_takes_its_gpu_back(self):
        self.warm_up()
        self.take_prompt(self.refused_prompt(1))
        self.post(events.TurnPlaced(None, NAME, is_delegated=True))
        self.assert_freed()

    def test_a_prompt_that_the_agent_has_begun_keeps_its_gpu_although_a_direct_job_could_run_again(self):
        self.warm_up()
        self.take_prompt(self.prompt(1), extra_data={RUN_ON_KEY: NAME})
        self.post(events.GPUChosen(SECOND))
        self.post(events.CacheEmptied(has_replaced_files=True))  # It drops the job.
        self.post(events.TurnPlaced(None, NAME, is_delegated=True))
        self.assert_freed()

    def test_a_prompt_with_distorchs_loaders_gets_the_gpu_before_it_runs(self):
        self.run_alone()
        self.assertTrue(self.job.is_sent)
        self.take_prompt(prompt())
        self.assert_freed()

    def test_a_gpu_that_is_left_out_is_freed_without_a_tick(self):
        self.warm_up()
        self.household = Household((dataclasses.replace(SECOND, absence="it is switched off", is_on=False),))
        self.read_cluster()
        self.assert_freed()

    def test_the_switch_frees_it(self):
        self.warm_up()
        self.configure(uses_other_gpus=False)
        self.tick()
        self.assert_freed()

    def test_a_setting_keeps_it_from_starting(self):
        self.configure(allows_direct_jobs=False)
        self.start(self.prompts(3))
        self.assertEqual((self.list_children(), self.list_sent()), ([], []))

    def test_only_a_prompt_evicts_the_agents_model(self):
        self.household = Household((dataclasses.replace(SECOND, free_bytes=1),))
        self.tick()
        self.assertEqual((self.list_children(), self.list_actions(actions.FreeGPU)), ([], []))
        self.assertFalse(self.read_tab()["readiness"]["pcs"][0]["is_starting"])
        self.start(self.prompts(3))
        self.assertEqual(self.list_children()[-1], "second")
        self.assertEqual([action.gpu for action in self.list_actions(actions.FreeGPU)], [NAME])


class Refusals(SecondGPU):
    def assert_no_worker(self, reason):
        self.tick()
        self.make_ready()
        self.assertIsNone(self.job)
        self.assertIn(reason, self.read_engine())
        self.assertIn(reason, self.read_tab()["note"])

    def test_a_job_that_needs_a_compiler(self):
        self.start(self.prompts(3))
        self.end_job(COMPILER)
        self.assert_no_worker("start the program gcc")

    def test_another_size_is_not_tried_again(self):
        self.run_alone()
        self.end_job(COMPILER)
        self.start([self.prompt(seed, sampler=sampler(seed=seed, steps=9)) for seed in (1, 2, 3)])
        self.assertEqual(len(self.list_sent()), 1)

    def test_a_lack_of_memory_is_retried_after_a_minute_and_then_later(self):
        for is_retried in (True, False):
            self.run_alone()
            self.end_job(Failure("child_memory", "it ran out of memory", ""))
            self.now += 60
            self.begin(self.prompt(1))
            self.tick()
            self.assertEqual("out of memory" not in self.read_engine(), is_retried)
            self.end()
            self.tick()

    def test_a_sampling_stays_usable_if_its_decoder_fails(self):
        self.start(self.prompts(3))
        job = self.job
        self.report(events.JobEnded(job.id, COMPILER, "decode", frozenset(["sampler"])))
        self.assertIn(job, self.state.jobs.values())

    def test_only_the_third_crash_in_a_row(self):
        self.start(self.prompts(3))
        for _ in range(3):
            self.make_ready()
            self.report(events.ChildExited(self.child, -11))
        self.assert_no_worker("crashes")

    def test_a_job_that_cannot_be_prepared(self):
        self.refusals = [{"error": "a model of the cluster stays on that GPU", "is_refused": True}]
        self.start(self.prompts(3))
        self.assert_no_worker("stays on that GPU")

    def test_a_child_that_opens_another_gpu_twice(self):
        self.enqueue(self.prompts(3))
        self.begin(self.prompt(0))
        self.tick()
        for _ in range(2):
            self.report(events.ChildStartFailed(self.child, Failure("gpu", "it cannot open it", "it has opened first")))
        self.assert_no_worker("it has opened first")
        self.assertEqual(self.list_children(), ["second", "second"])
        self.assertEqual([start.lowers_integrity for start in self.list_actions(actions.StartChild)], [True, False])

    def test_a_failed_data_node_becomes_an_input_of_the_childs_jobs(self):
        words = {"words": node("OtherWildcards"), "text": node("CLIPTextEncode", clip=["clip", 0], text=["words", 0])}
        self.start([self.prompt(seed, **words) for seed in (1, 2, 3)])
        self.end_job(Failure("node", "OtherWildcards failed", ""), "words")
        outputs = {self.state.window[0].plan.digests["words"]: Held([["a circle"]], frozenset({0}))}
        self.report(events.OutputsHeld(outputs))
        self.assertEqual((self.list_children(), self.job.cut.sent), (["second"], ["words"]))
        first = self.job
        self.end_job(Failure("node", "the input is missing", ""), "words")
        jobs = [job for job in self.list_sent() if job.item.prompt == first.item.prompt]
        self.assertEqual([job.cut.sent for job in jobs], [[], ["words"]], "another job would fail in the same way")

    def test_try_again_returns_to_a_direct_child(self):
        self.run_alone()
        self.end_job(COMPILER)
        self.report(events.RetryRequested())
        self.assertEqual(len(self.list_sent()), 2)


class Guests(Script):
    SETTINGS = SWITCH_ON

    def setUp(self):
        super().setUp()
        self.household = Household((make_gpu(accepts_guests=True),))

    def read_gpu(self):
        return self.read_tab()["gpus"][0]

    def test_a_failed_workflow_returns_to_comfyui(self):
        self.start(self.prompts(3))
        self.assertTrue(self.job.is_guest)
        self.end_job(COMPILER)
        self.assertEqual((self.job, self.list_actions(actions.StartChild)), (None, []))
        self.assertIsNone(self.begin_next())
        self.assertTrue(self.read_gpu()["can_retry"])

    def deliver_during_next_job(self):
        """Returns a queued prompt's job whose results are on their way."""
        self.configure(shares_images=False)  # attic would take the running prompt too.
        self.warm_up(seconds=0.5)
        self.start(self.prompts(6))
        first = self.job
        self.step(seconds=0.5, here=False, there=True)
        self.report(events.JobComputed(first.id))
        self.assertNotIn(self.job, (None, first))
        self.assertFalse(first.is_done)
        return first

    def test_the_next_job_runs_while_results_arrive(self):
        first = self.deliver_during_next_job()
        second = self.job
        self.report(events.AnswerReceived(first.id, 100))
        self.report(events.JobEnded(first.id))
        self.assertEqual((first.has_sampled, first.answer_bytes, self.job, second.is_done), (True, 100, second, False))

    def test_a_crash_during_the_delivery_keeps_the_sampling_and_the_guest(self):
        first = self.deliver_during_next_job()
        self.report(events.JobEnded(first.id, Failure("process", "the process has ended there", "exit code -9")))
        self.assertTrue(self.state.has_job(first.item) and first.has_sampled)
        self.assertEqual(self.read_gpu()["engine"], "comfyui")

    def test_a_prompt_does_not_wait_for_results_that_have_stalled(self):
        first = self.deliver_during_next_job()
        self.wait(60)
        while self.queue[0].id != first.item.id:
            self.begin_next()
        self.assertIsNone(self.begin_next())

    def test_a_warm_up_keeps_its_child_until_its_end(self):
        self.run_alone()
        job = self.job
        self.step(here=False, there=True)
        self.report(events.JobComputed(job.id))
        self.assertIs(self.job, job)

    def test_a_job_that_has_filled_the_owners_ram_is_not_sent_again_at_once(self):
        self.start(self.prompts(3))
        plan = self.job.plan
        self.end_job(Failure("ram", "that PC is short of RAM", ""), "")
        self.assertEqual([job.is_guest for job in self.list_sent()].count(True), 1)
        self.assertEqual((self.state.has_worker(plan, "attic"), self.state.has_worker(None, "attic")), (False, True))
        self.stay_awake(601)
        self.assertTrue(self.state.has_worker(plan, "attic"))

    def test_a_pc_that_is_short_of_ram_is_asked_again_after_ten_minutes(self):
        self.run_alone()
        self.report(events.GuestRefused("attic", "that PC is short of RAM", lacks_ram=True))
        self.assertIn("short of RAM", self.state.explain_no_worker(None, "attic"))
        self.stay_awake(601)
        self.assertTrue(self.state.has_worker(None, "attic"))

    def test_a_pause_begins_no_backoff(self):
        self.start(self.prompts(3))
        self.end_job(Failure("paused", "that PC is paused", ""))
        self.assertEqual(self.read_gpu()["engine"], "comfyui")

    def test_another_comfyui_is_tried_again_when_its_pc_returns(self):
        self.warm_up()
        self.report(events.GuestRefused("attic", "its ComfyUI differs"))
        self.assertIn("its ComfyUI differs", self.read_gpu()["engine_text"])
        present = self.household
        for self.household in (Household(), present):  # noqa: B020
            self.tick()
        self.assertEqual(self.read_gpu()["engine"], "comfyui")

    def test_an_idle_guest_ends_with_its_child(self):
        self.warm_up()
        self.wait(pool.IDLE_SECONDS + 1)
        self.assertEqual(self.list_actions(actions.CloseGuest), [actions.CloseGuest("attic")])


class RunOn(SecondGPU):
    def choose(self, nodes=None):
        self.take_prompt(nodes or self.prompt(1), extra_data={RUN_ON_KEY: NAME})
        return self.ask_again()

    def ask_again(self, returned=None):
        decision = self.ask(events.GPUChosen(SECOND, returned), actions.Decision)
        self.tick()
        return decision.choice

    def test_it_waits_for_a_new_child_even_with_the_switch_off(self):
        self.configure(uses_other_gpus=False)
        self.assertIs(self.choose(), actions.Choice.WAIT)
        self.make_ready()
        self.assertIs(self.ask_again(), actions.Choice.WAIT)
        self.assertIs(self.job.purpose, Purpose.CHOSEN)
        self.step(STEPS[:1], here=False, there=True)
        self.assertIs(self.ask_again(), actions.Choice.USE_JOB)
        self.post(events.TurnPlaced(self.job, is_delegated=True))
        for choice in (actions.Choice.WAIT, actions.Choice.COMPUTE):
            self.wait(30)
            self.assertIs(self.ask(events.AnswerMissing(30), actions.Decision).choice, choice)

    def test_a_check_waits_for_the_end(self):
        self.warm_up()
        self.take_prompt(self.prompt(1), extra_data={RUN_ON_KEY: NAME})
        self.ask_again(("decode", 0))
        self.assertEqual(self.job.returned, ("decode", 0))
        self.step(here=False, there=True)
        self.assertIs(self.ask_again(("decode", 0)), actions.Choice.WAIT)
        self.end_job()
        self.assertIs(self.ask_again(("decode", 0)), actions.Choice.USE_JOB)

    def test_the_agent_repeats_the_images_that_it_has_made(self):
        self.warm_up()
        self.assertIs(self.choose(self.refused_prompt(1)), actions.Choice.COMPUTE)
        self.assertIs(self.state.pool.find_worker(NAME).stage, Stage.AGENT)

    def test_comfyui_computes_after_a_failed_job_and_the_next_prompt_gets_a_split_model(self):
        self.warm_up()
        self.choose()
        self.end_job(COMPILER)
        self.assertIs(self.ask_again(), actions.Choice.COMPUTE)
        question = events.PlacementAsked(household=self.household)
        placed = self.ask(question, actions.Placed)
        self.assertIsNone(placed.placement)
        self.assertRegex(placed.route.warning, "may differ .* start the program gcc")
        self.end()
        self.assertIs(self.choose(self.prompt(2)), actions.Choice.COMPUTE)
        placement = self.ask(question, actions.Placed).placement
        self.assertEqual((placement.gpu, placement.keeps_loaders), (NAME, False))

    def test_it_does_not_wait_for_a_child_that_cannot_start(self):
        self.facts["ram_shortage"] = NO_RAM
        self.choose()
        self.assertIn(actions.Choice.COMPUTE, [self.ask_again() for _ in range(3)])
        self.assertIn(NO_RAM, self.read_tab()["note"])
        self.assertEqual(self.read_tab()["gpus"][0]["engine"], "comfyui")

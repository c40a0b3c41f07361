# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Which queued prompts get a job on a replica, in workflows with distorch's loaders."""

import dataclasses

from prompts import node, plan, sampler
from scripted import SWITCH_OFF, Script, node_error

from comfyui.lookahead.core import actions, events
from comfyui.lookahead.core.gpus import Candidates
from comfyui.lookahead.core.placement import choices
from comfyui.lookahead.core.queued import Held
from comfyui.lookahead.core.workers import planning
from comfyui.lookahead.core.workers.job import ClusterFault, Purpose

OTHER_MODEL = {"model": node("DistorchLoadDiffusionModel", model="wan")}


class Queues(Script):
    SETTINGS = SWITCH_OFF

    def test_prompt_that_cannot_be_planned_affects_only_itself(self):
        self.start([self.prompt(1, text=node("Unknown")), self.prompt(2)])
        self.assertIn("its nodes cannot be analysed (KeyError('Unknown'))", self.list_logged()[0])
        self.assertEqual(self.list_started(), ["2"])
        self.begin_next()
        self.assertEqual(self.list_started(), ["2"])

    def test_prompt_whose_files_cannot_be_read_affects_only_itself(self):
        self.refusals = [{"error": "no such file"}]
        self.start(self.prompts(3))
        self.assertEqual(self.list_started(), ["2"])

    def test_queue_without_a_second_gpu_is_planned_again(self):
        self.candidates = Candidates()
        self.start(self.prompts(1))
        self.assertEqual(self.tick(), planning.QUEUED_SECONDS)
        self.enqueue([])
        self.end()
        self.assertIsNone(self.tick())

    def test_prompt_that_is_about_to_begin_gets_no_job(self):
        """ComfyUI's PC would be idle meanwhile, and all rows of a batch would run on the other one."""
        self.candidates = dataclasses.replace(self.candidates, seconds={"attic": 0.8})
        self.start(self.prompts(1))
        self.enqueue([])
        self.end()
        self.end_job()
        self.enqueue([self.prompt(2)])
        self.tick()
        self.assertEqual((self.state.jobs, len(self.state.pool.list_idle())), ({}, 1))

    def test_returning_gpu_gets_a_job_at_once(self):
        self.start(self.prompts(8))
        for _ in range(2):
            self.end_job(node_error("attic is unreachable"))
        self.assertEqual(self.list_started(), [])
        for candidates in (Candidates(), self.candidates):
            self.candidates = candidates
            self.tick()
        self.assertEqual((self.list_started(), self.list_actions(actions.StopChild)), (["3"], []))

    def test_replica_that_was_removed_repeatedly_gets_jobs_again(self):
        self.start(self.prompts(29))
        for _ in range(4):
            self.post(events.AnswerReceived(self.job.id, 0, ClusterFault.REFUSAL))
            self.end_job(node_error("no replica"))
            self.wait(10)
        self.assertEqual((len(self.list_started()), self.read_tab()["failures"]), (1, []))

    def test_no_job_starts_while_the_answers_are_at_their_limit(self):
        self.start(self.prompts(200))
        for _ in range(2):
            self.post(events.AnswerReceived(self.job.id, choices.MAX_ANSWER_BYTES // 2))
            self.end_job()
        self.assertEqual((len(self.list_started()), self.job), (2, None))
        self.enqueue([])
        self.tick()
        self.assertEqual([action.job for action in self.list_actions(actions.DiscardJob)], self.list_sent())

    def test_no_job_if_a_replay_saves_no_time(self):
        for _ in range(2):
            self.state.forecast.record_adoption(self.now, plan(), 3.9)
        self.start(self.prompts(8))
        self.assertEqual(self.list_started(), [])
        self.assertIn("needs as long", self.read_tab()["note"])

    def test_unloaded_model_is_planned_for_the_rest_of_the_queue(self):
        self.start(self.prompts(2))
        self.post(events.CacheEmptied())
        self.assertEqual(self.ask(events.SamplingBegan(), actions.ExpectQueue).demand.prompts, 3)


class Notes(Script):
    SETTINGS = SWITCH_OFF

    def test_failure_is_not_shown_during_the_next_queue(self):
        self.start(self.prompts(1))
        self.end_job(node_error("attic is unreachable"))
        self.enqueue([])
        self.end()
        self.tick()
        self.assertIn("unreachable", self.read_tab()["note"])
        self.begin(self.prompt(2))
        self.assertEqual(self.read_tab()["note"], "")

    def test_tab_gives_the_reason(self):
        self.start([self.prompt(1, **OTHER_MODEL)])
        self.assertIn("another diffusion model", self.read_tab()["note"])
        self.enqueue(self.prompts(1))
        for candidates, reason in (
            (Candidates(), "no second GPU"),
            (Candidates(("den", "attic"), spare_count=1), "share each step"),
            (Candidates(("den",), spare_count=1), "no other GPU has the model"),
            (Candidates(("den",), spare_count=1, replica_count=1), "is loading the model"),
            (Candidates(("den",), 1.0, {"attic": 9.0}, {}, 1, 1), "is still starting"),
        ):
            self.candidates = candidates
            self.tick()
            self.assertIn(reason, self.read_tab()["note"])
        self.assertRegex(self.read_tab()["idleness"]["reason"], "^distorch is still starting")
        self.make_ready()
        self.assertIn("sooner itself", self.read_tab()["note"])


class AlternatingModels(Script):
    SETTINGS = SWITCH_OFF

    def alternate(self, other_candidates):
        """Runs a prompt of a second model, and then starts a queue in which the odd prompts have that model."""
        self.candidates = dataclasses.replace(self.candidates, is_loaded=True)
        self.candidates_by_models[plan(**OTHER_MODEL).models] = other_candidates
        self.begin(self.prompt(9, **OTHER_MODEL))
        self.end()
        self.start([self.prompt(seed, **(OTHER_MODEL if seed % 2 else {})) for seed in range(1, 6)])
        self.report(events.StepMade("sampler", 1, 40))
        self.make_ready()

    def test_with_replicas(self):
        self.alternate(dataclasses.replace(self.candidates, is_loaded=True))
        self.assertEqual(self.list_started(), ["1"])

    def test_on_one_gpu_each(self):
        self.candidates = Candidates(("den",), 1.0, spare_count=1)
        self.alternate(Candidates(("attic",), 1.0, spare_count=1, is_loaded=True))
        self.end_job()
        self.assertEqual(self.list_started(), ["1", "3"])
        self.begin_next()
        self.assertEqual(self.list_started(), ["3"])
        self.post(events.JobAbandoned(is_wrong=False))
        self.assertEqual(self.list_started(), [], "ComfyUI needs attic itself")

    def test_that_evict_each_other(self):
        self.alternate(Candidates(spare_count=1))
        self.assertEqual(self.list_started(), [])


class Loras(Script):
    SETTINGS = SWITCH_OFF

    def start_with_strengths(self, strengths, is_recorded):
        def make(seed, strength):
            lora = node("LoraLoader", model=["model", 0], clip=["clip", 0], strength_model=strength)
            return self.prompt(seed, lora=lora, sampler=sampler(seed=seed, model=["lora", 0]))

        first, *queued = (make(*pair) for pair in enumerate(strengths))
        self.enqueue(queued)
        self.begin(first)
        self.report(events.StepMade("sampler", 0, 4, ["flux"], is_recorded))
        self.make_ready()

    def test_another_lora_of_a_recorded_model_gets_no_job(self):
        self.start_with_strengths([0.1, 0.2, 0.2, 0.2], is_recorded=True)
        self.assertEqual(self.list_started(), [])
        self.assertIn("changes a LoRA", self.read_tab()["note"])

    def test_the_same_lora_of_a_recorded_model_gets_a_job(self):
        self.start_with_strengths([0.1, 0.1, 0.1, 0.2], is_recorded=True)
        self.assertEqual(self.list_started(), ["1"])

    def test_another_lora_of_a_hand_written_graph_gets_a_job(self):
        self.start_with_strengths([0.1, 0.2, 0.3, 0.4], is_recorded=False)
        self.assertEqual(self.list_started(), ["1"])


class Inputs(Script):
    SETTINGS = SWITCH_OFF

    def test_job_waits_for_the_text_that_the_running_prompt_encodes(self):
        self.enqueue(self.prompts(2))
        self.begin(self.prompt(0), pending=["text"])
        self.tick()
        self.make_ready()
        self.assertIs(self.job.purpose, Purpose.LOADERS)
        self.end_job()
        self.assertEqual(self.list_started(), [])
        self.report(events.OutputsHeld({plan().digests["text"]: Held([["encoded"]], frozenset([0]))}))
        self.assertEqual(self.list_started(), ["1"])
        self.assertEqual(set(self.job.cut.prompt), {"model", "vae", "text", "sampler", "decode"})
        self.assertEqual(self.list_actions(actions.PrepareJob)[-1].sent, {"text": [["encoded"]]})

    def test_job_does_not_wait_for_a_text_of_a_disabled_branch(self):
        def make(seed):
            return self.prompt(
                seed,
                other=node("CLIPTextEncode", clip=["clip", 0], text="b"),
                switch=node("OtherSwitch", choice="a", a=["text", 0], b=["other", 0]),
                sampler=sampler(seed=seed, positive=["switch", 0]),
            )

        self.enqueue([make(seed) for seed in range(1, 6)])
        self.begin(make(0), pending=["other"])
        self.report(events.StepMade("sampler", 1, 4))
        self.make_ready()
        self.assertEqual(len(self.list_started()), 1)

    def test_unknown_node_before_a_local_encoder_is_named(self):
        def make(seed, words_seed):
            text = node("CLIPTextEncode", clip=["clip", 0], text=["words", 0])
            return self.prompt(seed, clip=node("CLIPLoader"), words=node("OtherWildcards", seed=words_seed), text=text)

        self.enqueue([make(1, 0), make(2, 2)])
        self.begin(make(0, 0))
        self.tick()
        self.assertEqual([item.is_refused for item in self.state.window], [False, True])
        self.assertIn("node words (OtherWildcards) must run before a model in ComfyUI", self.read_tab()["note"])

    def test_unchanged_unknown_node_holds_back_only_its_first_prompt(self):
        stack = {
            "clip": node("CLIPLoader"),
            "lora": node("OtherStack", model=["model", 0], clip=["clip", 0]),
            "text": node("CLIPTextEncode", clip=["lora", 1]),
        }
        self.start([self.prompt(seed, **stack) for seed in (1, 2, 3)])
        self.assertEqual([item.is_refused for item in self.state.window], [True, False, False])
        needed = self.ask(events.SamplingBegan(), actions.ComputeInputs).items
        self.assertEqual(needed, [], "a failed attempt would refuse them")


class Misses(Script):
    SETTINGS = SWITCH_OFF

    def count_replays(self, on_replay, **end_fields):
        """Runs 59 prompts of 15 s whose jobs end at once. end_fields are for the end of each replay."""
        self.start(self.prompts(59))
        count = 0
        job = None
        while self.queue:
            self.now += 15
            for _ in range(2):
                if self.job:
                    self.end_job()
            if job := self.begin_next(**(end_fields if job else {})):
                on_replay()
                count += 1
        return count

    def test_misses_pause_a_workflow_for_ever_longer(self):
        self.assertIn(self.count_replays(lambda: self.post(events.JobAbandoned(is_wrong=True))), range(3, 6))
        self.assertIn("differed from its job on attic", self.read_tab()["note"])

    def test_replays_that_cannot_begin_pause_a_workflow(self):
        self.assertIn(self.count_replays(lambda: None, fallback_reason="the loader failed"), range(3, 7))
        self.assertIn("the loader failed", self.read_tab()["note"])

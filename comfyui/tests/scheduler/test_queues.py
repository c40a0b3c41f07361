# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Which queued prompts get a job, and how the tab explains the others."""


from prompts import node, plan_of, prompt
from scripted import Script

from comfyui.scheduler import actions, events
from comfyui.scheduler.gpus import Household
from comfyui.scheduler.placement import choices
from comfyui.scheduler.retries.failures import Failure
from comfyui.scheduler.workers import planning

OUTAGE = Failure("connection", "attic is unreachable", "")


class Warm(Script):
    """attic has the models, and is as fast as ComfyUI."""

    def setUp(self):
        super().setUp()
        self.warm_up()
        self.actions = []


class Queues(Warm):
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
        self.household = Household()
        self.start(self.prompts(1))
        self.assertEqual(self.tick(), planning.QUEUED_SECONDS)
        self.enqueue([])
        self.end()
        self.assertEqual(self.tick(), planning.IDLE_SECONDS)

    def test_prompt_that_is_about_to_begin_gets_no_job(self):
        """ComfyUI's PC would be idle meanwhile, and all rows of a batch would run on the other one."""
        self.start(self.prompts(1))
        self.enqueue([])
        self.end()
        self.end_job()
        self.enqueue([self.prompt(2)])
        self.tick()
        self.assertEqual((self.state.jobs, len(self.state.pool.list_idle())), ({}, 1))

    def test_no_job_starts_while_the_answers_are_at_their_limit(self):
        self.start(self.prompts(200))
        for _ in range(2):
            self.post(events.AnswerReceived(self.job.id, choices.MAX_ANSWER_BYTES // 2))
            self.end_job()
        self.assertEqual((len(self.list_started()), self.job), (2, None))
        self.enqueue([])
        self.tick()
        self.assertEqual([action.job for action in self.list_actions(actions.DiscardJob)], self.list_sent())

    def test_no_job_if_its_adoption_saves_no_time(self):
        for _ in range(2):
            self.state.forecast.record_adoption(self.now, plan_of(self.prompt(1)), 3.9)
        self.start(self.prompts(8))
        self.assertEqual(self.list_started(), [])
        self.assertIn("needs as long", self.read_tab()["note"])


class Notes(Warm):
    def test_failure_is_not_shown_during_the_next_queue(self):
        self.start(self.prompts(1))
        self.end_job(OUTAGE)
        self.enqueue([])
        self.end()
        self.tick()
        self.assertIn("unreachable", self.read_tab()["note"])
        self.begin(self.prompt(2))
        self.assertEqual(self.read_tab()["note"], "")

    def test_tab_gives_the_reason(self):
        self.start([prompt()])
        self.assertIn("the next prompt has distorch's loaders", self.read_tab()["note"])
        self.household = Household()
        self.enqueue(self.prompts(1))
        self.tick()
        self.assertIn("no second GPU", self.read_tab()["note"])
        self.assertRegex(self.read_tab()["idleness"]["reason"], "^The cluster has no second GPU")


class Inputs(Script):
    """attic has yet to load the models, and only ComfyUI can read a video's sound."""

    def test_unknown_node_before_such_a_video_is_named(self):
        def make(seed, words_seed):
            video = node("OtherVideo", text=["words", 0])
            text = node("CLIPTextEncode", clip=["clip", 0], text=["video", 1])
            return self.prompt(seed, words=node("OtherWildcards", seed=words_seed), video=video, text=text)

        self.enqueue([make(1, 0), make(2, 2)])
        self.begin(make(0, 0))
        self.tick()
        self.assertEqual([item.is_refused for item in self.state.window], [False, True])
        self.assertIn("node words (OtherWildcards) must run before a model in ComfyUI", self.read_tab()["note"])

    def test_unchanged_unknown_node_holds_back_only_its_first_prompt(self):
        stack = {
            "words": node("OtherWildcards"),
            "video": node("OtherVideo", text=["words", 0]),
            "text": node("CLIPTextEncode", clip=["clip", 0], text=["video", 1]),
        }
        self.start([self.prompt(seed, **stack) for seed in (1, 2, 3)])
        self.assertEqual([item.is_refused for item in self.state.window], [True, False, False])
        needed = self.ask(events.SamplingBegan(), actions.ComputeInputs).items
        self.assertEqual(needed, [], "a failed attempt would refuse them")


class Misses(Warm):
    def count_hits(self, on_hit, **end_fields):
        """Runs 59 prompts of 15 s whose jobs end at once. end_fields are for the end of each prompt with a job."""
        self.start(self.prompts(59))
        count = 0
        job = None
        while self.queue:
            self.now += 15
            for _ in range(2):
                if self.job:
                    self.end_job()
            if job := self.begin_next(**(end_fields if job else {})):
                on_hit()
                count += 1
        return count

    def test_misses_pause_a_workflow_for_ever_longer(self):
        self.assertIn(self.count_hits(lambda: self.post(events.JobAbandoned(is_wrong=True))), range(3, 6))
        self.assertIn("differed from its job on attic", self.read_tab()["note"])

    def test_jobs_that_cannot_begin_pause_a_workflow(self):
        self.assertIn(self.count_hits(lambda: None, fallback_reason="the loader failed"), range(3, 7))
        self.assertIn("the loader failed", self.read_tab()["note"])

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Scripts for prompts whose samplers share their steps although packs' nodes come before or after them."""

from unittest import mock

from prompts import node, sampler
from scripted import Script, make_gpu

from comfyui.prompts.plan import PARTNER_NODE
from comfyui.scheduler import actions, events
from comfyui.scheduler.actions import Decision
from comfyui.scheduler.gpus import Household
from comfyui.scheduler.placement import explanations, situations
from comfyui.scheduler.placement.routes import Engine
from comfyui.scheduler.reasons import Reason
from comfyui.scheduler.retries import failures
from comfyui.scheduler.retries.failures import Failure
from comfyui.scheduler.timing.estimates import Estimate, Estimates
from comfyui.scheduler.timing.forecast import HERE
from comfyui.scheduler.view import route_view
from comfyui.scheduler.workers import checks, preloads
from comfyui.scheduler.workers.job import Purpose
from comfyui.workers.planning.plans import Entry

NAME = "den/cuda:1"
SMALL = events.Whole("its tiles are small")


def add_detailer(name="OtherDetailer", **inputs):
    detailer = node(name, **{"model": ["model", 0], "image": ["decode", 0], "cfg": 4.0, **inputs})
    return {"detailer": detailer, "save": node("Save", images=["detailer", 0])}


class SharedNodes(Script):
    estimates = Estimates({place: Estimate(30.0) for place in (HERE, NAME)})

    def setUp(self):
        super().setUp()
        self.seed = 0
        self.use_gpu(make_gpu(NAME, is_local=True, uuid=NAME, equals_own=True))

    def use_gpu(self, gpu):
        self.household = Household((gpu,))
        self.tick()
        self.make_ready()

    def make_prompt(self):
        self.seed += 1
        return self.prompt(self.seed, sampler=sampler(seed=self.seed, cfg=4.0, steps=20), **self.changes)

    def take(self, **changes):
        """Begins a guided prompt, and returns the team of each sampler."""
        self.changes = changes
        self.take_prompt(self.make_prompt(), f"prompt {self.seed}", {})
        self.teams = dict(self.ask(events.PlacementAsked(), actions.Placed).teams)
        self.post(events.TurnPlaced())
        return self.teams

    def list_jobs(self):
        return [each.job for each in self.list_actions(actions.SendJob) if each.job.purpose is Purpose.ROWS]

    def sample(self, name, whole=None, obstacle=""):
        """Plays one sampler's node. With whole, it shares no step."""
        team = self.teams[name]
        self.post(events.SharingBegan(name, team))
        job = self.list_jobs()[-1]
        if whole is None:
            self.ask(events.RowsMissing(name, team, team.partners[0]), Decision)
            for count in (1, 2, 3):
                self.report(events.JobStepped(job.id, name, count, count + 1))
        self.post(events.SharingEnded(team, obstacle, is_divided=whole is None, whole=whole))
        self.post(events.SamplingEnded(name, HERE, Engine.COMFYUI, None if whole else team))
        self.report(events.JobEnded(job.id))

    def end_prompt(self):
        """Returns the route of the same workflow's next prompt."""
        self.end()
        self.tick()
        item = self.find_item(Entry(0, "next", self.make_prompt(), {}, ["save"]))
        return situations.find_route(self.state, item)[0]

    def test_a_partner_builds_only_the_model_of_each_sampler(self):
        self.assertEqual(self.take(**add_detailer()).keys(), {"sampler", "detailer"})
        for name in self.teams:
            self.sample(name)
            cut = self.list_jobs()[-1].cut
            self.assertEqual((cut.targets, cut.prompt[name]), ([name], node(PARTNER_NODE, **{"0": ["model", 0]})))
            self.assertNotIn("text", cut.prompt)

    def test_a_node_with_whole_steps_leaves_the_other_one_its_partner_in_each_run(self):
        self.take(**add_detailer())
        self.sample("sampler", SMALL)
        self.sample("detailer")
        self.assertIn(SMALL.reason, self.read_tab()["note"])
        self.assertIsNotNone(self.end_prompt().team)

    def test_a_prompt_without_a_shared_step_is_not_announced_again_and_the_tab_names_the_cause(self):
        self.take()
        self.sample("sampler", SMALL)
        route = self.end_prompt()
        self.assertIsNone(route.team)
        self.assertIn(SMALL.reason, route.reason)
        self.assertIn(SMALL.reason, self.state.records.recent[-1].reason)

    def test_a_trial_causes_no_backoff_unless_it_fails(self):
        for is_temporary in (True, False):
            self.take()
            self.ask(events.RowsMissing("sampler", self.teams["sampler"], self.teams["sampler"].partners[0]), Decision)
            self.sample("sampler", events.Whole("of its patch", is_temporary))
            self.assertEqual(self.end_prompt().team is not None, is_temporary)
            self.assertIn("of its patch", self.state.records.recent[-1].reason)

    def begin_trial(self):
        """Plays a prompt whose partner has yet to send two verdicts, and returns that partner's job."""
        team = self.take()["sampler"]
        self.post(events.SharingBegan("sampler", team))
        trial = events.PatchTrial("node 8", is_covered=True, last_answer=2)
        self.post(events.SharingEnded(team, is_divided=False, whole=events.Whole("of its patch", True), trial=trial))
        self.post(events.SamplingEnded("sampler", HERE, Engine.COMFYUI, None))
        self.end_prompt()
        return self.list_jobs()[-1]

    def announce(self, **changes):
        prompt = {**self.make_prompt(), **changes}
        self.state.preview = self.find_item(Entry(0, "next", prompt, {}, ["save"]))
        return route_view.describe(self.state)["next"]

    def assert_announces_trial(self, **changes):
        announced = self.announce(**changes)
        self.assertEqual((announced["gpus"], announced["shares_steps"]), (["this GPU"], False))
        self.assertIn("ode 8 patches the model", announced["reason"])

    def test_a_trial_outlasts_its_prompt_and_only_its_settings_are_then_announced_as_shared(self):
        job = self.begin_trial()
        for count in (1, 2):
            self.assertFalse(job.is_done)
            self.assert_announces_trial()
            self.report(events.JobStepped(job.id, "sampler", count, count + 1))
            self.tick()
        self.assertEqual((job.is_done, self.state.tests), (True, []))
        self.report(events.JobEnded(job.id))
        self.assertTrue(self.announce()["shares_steps"])
        self.assert_announces_trial(sampler=sampler(seed=99, cfg=4.0, steps=20, denoise=0.5))

    def test_the_same_workflow_lets_a_trial_continue_and_does_not_wait_for_it(self):
        job = self.begin_trial()
        team = self.take()["sampler"]
        self.post(events.SharingBegan("sampler", team))
        decision = self.ask(events.RowsMissing("sampler", team, team.partners[0]), Decision)
        self.assertEqual((job.is_done, decision.choice), (False, actions.Choice.COMPUTE))

    def test_a_queue_cancels_a_trial_and_the_next_run_is_announced_as_one(self):
        job = self.begin_trial()
        self.state.queue_length = 2
        checks.cancel_unwanted(self.state)
        self.state.queue_length = 0
        self.assertTrue(job.is_done)
        self.report(events.JobEnded(job.id))
        self.assert_announces_trial()

    def test_a_trial_that_unload_models_has_cancelled_is_announced_again(self):
        job = self.begin_trial()
        preloads.cancel_all(self.state)
        self.report(events.JobEnded(job.id))
        self.assert_announces_trial()

    def test_a_trial_that_outlasts_the_next_run_too_is_then_announced_as_shared(self):
        job = self.begin_trial()
        team = self.take()["sampler"]
        self.post(events.SharingBegan("sampler", team))
        whole = events.Whole("of its patch", True)
        self.post(events.SharingEnded(team, is_divided=False, whole=whole, trial=events.PatchTrial("node 8")))
        self.end_prompt()
        self.report(events.JobStepped(job.id, "sampler", 2, 3))
        self.tick()
        self.report(events.JobEnded(job.id))
        self.assertTrue(self.announce()["shares_steps"])

    def test_no_trial_is_announced_after_the_same_nodes_have_made_a_model_without_a_patch(self):
        job = self.begin_trial()
        preloads.cancel_all(self.state)
        self.report(events.JobEnded(job.id))
        self.take()
        self.sample("sampler")
        self.end_prompt()
        self.assertTrue(self.announce(sampler=sampler(seed=99, cfg=4.0, steps=20, denoise=0.5))["shares_steps"])

    def test_a_trial_that_fails_after_its_prompt_starts_a_backoff(self):
        job = self.begin_trial()
        self.report(events.JobEnded(job.id, Failure(failures.NODE, "it has failed", "no memory")))
        self.tick()
        announced = self.announce()
        self.assertFalse(announced["shares_steps"])
        self.assertIn("it has failed", announced["reason"])

    def test_a_patched_model_keeps_its_team_if_its_steps_have_two_conditions(self):
        for conditions in (2, 1):
            self.take()
            self.sample("sampler")
            self.post(events.ForwardsCounted(per_step=1, conditions=conditions))
            self.assertEqual(self.end_prompt().team is not None, conditions == 2)

    def test_a_slow_division_of_a_face_costs_the_first_sampler_no_team(self):
        self.take(**add_detailer())
        self.sample("sampler")
        self.sample("detailer", obstacle=Reason.TOKENS_TOO_SLOW())
        self.assertIsNotNone(self.end_prompt().team)

    def test_a_child_that_freezes_between_two_faces_is_given_up(self):
        team = self.take(**add_detailer())["detailer"]
        question = events.RowsMissing("detailer", team, team.partners[0]._replace(is_equal=False))
        self.post(events.SharingBegan("detailer", team))
        self.report(events.JobStepped(self.list_jobs()[-1].id, "detailer", 1, 2))
        self.now += 1
        self.post(events.SharingBegan("detailer", team))
        self.stay_awake(600)
        self.assertIn("has stopped making progress", self.ask(question, Decision).reason)

    def test_an_unlisted_loader_is_shared_once_comfyui_is_timed(self):
        self.estimates = Estimates()
        self.assertEqual(self.take(model=node("OtherCycler", ckpt_name="large.safetensors")), {})
        self.step(seconds=5.0)
        self.post(events.SamplingEnded("sampler", HERE, Engine.COMFYUI))
        self.assertIsNotNone(self.end_prompt().team)

    def test_the_tab_names_the_node_that_another_pc_refuses(self):
        self.use_gpu(make_gpu(NAME, confines_guests=True))
        self.assertEqual(self.take(**add_detailer()), {})
        reason = self.end_prompt().reason
        self.assertIn(f"{NAME} cannot share its steps, because node detailer (OtherDetailer) may not run", reason)

    def test_the_second_prompt_of_a_queue_does_not_blame_a_next_prompt(self):
        self.enqueue([self.prompt(1)])
        self.begin(self.prompt(0))
        self.read_queue()
        item = self.state.window[0]
        self.queue = []
        self.end()
        self.read_queue()
        with mock.patch.object(self.state.records, "has_waited", return_value=True):
            reason = explanations.explain_missing_job(self.state, item)
        self.assertNotIn(reason, (Reason.NEXT_HAS_NO_JOB(), Reason.SAME_SAMPLERS()))

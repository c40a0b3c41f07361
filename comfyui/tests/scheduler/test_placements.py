# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Which nodes of the running prompt leave ComfyUI, and for which backend."""

import dataclasses
from unittest import mock

from prompts import CLASSES
from scripted import KERNEL_ERROR, Script, make_gpu

from comfyui.scheduler import actions, events
from comfyui.scheduler.gpus import Household
from comfyui.scheduler.placement.routes import Engine
from comfyui.scheduler.queued import RUN_ON_KEY
from comfyui.scheduler.reasons import Reason
from comfyui.scheduler.timing.forecast import HERE

ATTIC = "attic"


class Placements(Script):
    def setUp(self):
        super().setUp()
        self.tick()
        self.make_ready()

    def await_job(self, question):
        while (decision := self.ask(question, actions.Decision)).choice is actions.Choice.WAIT:
            self.wait(0.25)
            self.make_ready()
            if decision.job is not None:
                self.post(events.JobStepped(decision.job.id, "sampler", 1, 4))
        return decision.job

    def reach_turn(self, route, extra_data=()):
        self.configure(route=route)
        self.take_prompt(self.prompt(1), extra_data=extra_data)
        return self.await_job(events.TurnReached())

    def place(self, *arguments, **fields):
        return self.ask(events.PlacementAsked(*arguments, **fields), actions.Placed)

    def test_a_direct_job_keeps_comfyuis_loaders(self):
        placement = self.place(self.reach_turn(ATTIC)).placement
        self.assertEqual((placement.gpu, placement.engine, placement.keeps_loaders), (ATTIC, Engine.COMFYUI, True))
        self.assertIn("sampler", placement.on_cluster)

    def test_a_prompt_that_must_stay_has_no_placement(self):
        self.assertIsNone(self.place(self.reach_turn(ATTIC), must_stay=True).placement)

    def test_only_an_adopted_job_shows_that_its_nodes_have_no_side_effects(self):
        self.enterContext(mock.patch.dict(CLASSES, KSampler=dataclasses.replace(CLASSES["KSampler"], is_pure=False)))
        job = self.reach_turn(ATTIC)
        self.post(events.TurnPlaced(job, is_delegated=True))
        self.post(events.JobEnded(job.id))
        self.assertFalse(self.state.switch.find_reruns(job.plan).allows("sampler", has_finished=False))
        self.end(has_hits=True)
        self.assertTrue(self.state.switch.find_reruns(job.plan).allows("sampler", has_finished=False))

    def fail_job(self, is_needed):
        """Returns the placement of a prompt whose job fails before its first step."""
        self.configure(route=ATTIC)
        self.take_prompt(self.prompt(1))
        running = self.state.running
        running.route = dataclasses.replace(running.route, is_needed=is_needed)
        self.post(events.TurnReached())
        self.end_job(KERNEL_ERROR)
        return self.place(self.await_job(events.TurnReached()))

    def test_comfyui_computes_instead_of_a_chosen_gpus_failed_job(self):
        placed = self.fail_job(is_needed=False)
        self.assertEqual((placed.placement, placed.route.place), (None, HERE))
        self.assertIs(placed.route.warning.reason, Reason.DIFFERS_FROM_CHOICE)

    def test_a_split_model_replaces_such_a_job_if_comfyui_lacks_the_memory(self):
        placement = self.fail_job(is_needed=True).placement
        self.assertEqual((placement.gpu, placement.engine), (ATTIC, Engine.AGENT))
        self.assertIn(actions.CloseGuest(ATTIC), self.actions)

    def test_run_on_samples_again_in_the_chosen_gpus_child(self):
        self.reach_turn("automatic", {RUN_ON_KEY: ATTIC})
        job = self.await_job(events.GPUChosen(self.household.gpus[0]))
        placement = self.place(job, household=self.household).placement
        self.assertEqual((placement.gpu, placement.is_forced, placement.keeps_loaders), (ATTIC, True, True))

    def test_run_on_names_a_gpu_that_has_left(self):
        self.reach_turn("automatic", {RUN_ON_KEY: ATTIC})
        self.assertIsNone(self.place(household=Household((make_gpu(absence="it is paused"),))).placement)
        self.assertIn("attic is left out, because it is paused", self.read_tab()["note"])

    def test_all_gpus_together_leave_out_a_gpu_that_is_switched_off(self):
        self.reach_turn("together")
        household = Household((make_gpu(), make_gpu("loft", is_on=False, absence="it is switched off")))
        placement = self.place(household=household).placement
        self.assertEqual((placement.gpu, placement.excludes, placement.engine), ("", ("loft",), Engine.MIXED))
        self.assertIsNone(self.place().placement, "the cluster does not answer")

    def test_the_coordinator_forecasts_the_backend_that_will_compute(self):
        self.take_prompt(self.prompt(1))
        self.assertEqual(self.list_actions(actions.ReadEstimates)[-1].direct_gpus, {ATTIC})
        self.end()
        self.wait(100)
        self.configure(allows_direct_jobs=False)
        self.take_prompt(self.prompt(2))
        self.assertEqual(self.list_actions(actions.ReadEstimates)[-1].direct_gpus, set())

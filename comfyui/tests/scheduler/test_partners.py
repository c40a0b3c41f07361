# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Single prompts whose steps ComfyUI shares with a child, and work before Run, in simulated households."""

import dataclasses
import unittest
from unittest import mock

from simulation import scenes
from simulation.household import Model, Prompt

from comfyui.scheduler import actions, events, options
from comfyui.scheduler.placement.division import Team, divide
from comfyui.scheduler.retries import backoffs
from comfyui.scheduler.timing.forecast import HERE
from comfyui.scheduler.view import health, route_view
from comfyui.scheduler.workers.job import Purpose

GUIDED = Model("guided", steps=20, step_seconds=0.6, load_seconds=4.0, forwards_per_step=2)
OTHER = GUIDED._replace(name="other")
DISTILLED = Model("distilled", steps=4, step_seconds=2.0)
ATTIC = scenes.OTHER_GPU


class Division(unittest.TestCase):
    def test_each_gpu_gets_rows_by_its_speed(self):
        for parts, percent, count in (
            (2, 50, 1),
            (4, 50, 2),
            (4, 28, 1),
            (8, 28, 2),
            (4, 72, 3),
            (2, 99, 1),
            (1, 50, 0),
        ):
            self.assertEqual(divide(parts, percent).other_parts, count, (parts, percent))
        self.assertEqual((divide(4, 50).speedup, divide(2, 20).speedup), (2.0, 0.5))


class Household(unittest.TestCase):
    PROCESS = "child"

    def start(self, slowdown=1.0):
        self.world = scenes.make_world(self.PROCESS, slowdown)
        self.world.wait(60)
        self.count = 0

    def run_image(self, model=GUIDED, **fields):
        """Returns the seconds of a single prompt. The user then looks at it for a minute."""
        self.count += 1
        self.prompt = Prompt(str(self.count), model, **fields)
        seconds = self.world.run_queue([self.prompt])
        self.world.wait(60)
        return seconds

    @property
    def partner(self):
        team = self.world.executor.teams[self.prompt.id]
        return team and team.partners[0]

    def time_alone(self):
        household = self.world.household
        return household.time_work(household.gpus[0], self.prompt).seconds

    def list_jobs(self, purpose):
        sent = (action.job for action in self.world.actions if isinstance(action, actions.SendJob))
        return [job for job in sent if job.purpose is purpose]

    def configure(self, **changes):
        self.world.settings = dataclasses.replace(self.world.settings, **changes)


class Sharing(Household):
    def test_equal_gpus_share_from_the_first_image_and_keep_their_owner(self):
        self.start()
        self.assertLess(self.run_image(), GUIDED.load_seconds + 0.7 * self.time_alone())
        self.world.run_queue([Prompt(f"queued {number}", GUIDED) for number in range(4)])
        self.world.wait(60)
        self.assertLess(self.run_image(), 0.6 * self.time_alone())
        self.assertEqual(set(self.world.loads.values()), {1})

    def test_a_warm_equal_gpu_shares_the_first_of_a_few_long_steps(self):
        self.start()
        model = GUIDED._replace(steps=4, step_seconds=4.0)
        self.run_image(model)
        self.assertLess(self.run_image(model), self.time_alone() - 3.5 * model.step_seconds / 2)
        self.configure(prepares_next=True)
        self.world.guess = Prompt("", model, seed="never used")
        self.world.tick_soon()
        self.world.wait(3)
        self.assertFalse(self.list_jobs(Purpose.GUESS)[-1].is_done)
        self.assertLess(self.run_image(model), self.time_alone() - 3.1 * model.step_seconds / 2, "it ends a job first")

    def test_a_shared_prompt_takes_the_place_of_the_test_job_that_would_unload_its_models(self):
        self.start()
        self.run_image()
        self.world.run_queue([Prompt("second", GUIDED)], stop_seconds=1.0)
        state = self.world.scheduler.state
        state.proofs = type(state.proofs)()
        tests = len(self.list_jobs(Purpose.CHECK))
        self.world.wait(60)
        self.assertEqual(len(self.list_jobs(Purpose.CHECK)), tests)

    def test_the_tab_does_not_take_a_partner_for_an_agent(self):
        self.start()
        self.run_image()
        self.run_image()
        state = self.world.scheduler.state
        self.assertIsNotNone(self.partner)
        self.assertFalse(health.has_tested_agent(state, state.household.find(ATTIC)))
        self.assertTrue(route_view.describe(state)["next"]["shares_steps"])
        self.assertEqual(state.records.recent[-1].reason, f"{ATTIC} has computed a part of its steps")

    def test_its_times_are_not_stored_as_those_of_comfyui_alone(self):
        self.start()
        self.run_image()
        state = self.world.scheduler.state
        self.assertIsNone(state.forecast.measure_total(state.latest.plan, HERE))

    def test_an_unequal_gpu_shares_only_once_it_has_the_models(self):
        self.start(1.2)
        self.run_image()
        self.assertIsNone(self.partner)
        self.run_image()
        self.assertEqual((self.partner.percent, self.partner.is_equal), (45, False))

    def test_an_equal_gpu_with_another_runtime_counts_as_unequal_from_then_on(self):
        def post_with_other_runtime(event):
            if isinstance(event, events.SharingEnded):
                event = events.SharingEnded(Team((event.team.partners[0]._replace(is_equal=False),)))
            return post(event)

        self.start()
        post = self.world.post
        with mock.patch.object(self.world, "post", post_with_other_runtime):
            self.run_image()
        self.assertTrue(self.partner.is_equal)
        self.run_image()
        self.assertFalse(self.partner.is_equal)

    def test_a_much_slower_or_faster_gpu_and_a_step_with_one_row_are_not_shared(self):
        for slowdown, model in ((2.0, GUIDED), (0.3, GUIDED), (1.0, DISTILLED)):
            self.start(slowdown)
            for _ in range(3):
                self.run_image(model)
            self.assertEqual(self.list_jobs(Purpose.ROWS), [], slowdown)

    def test_the_users_choices_keep_the_steps_here(self):
        for changes in (
            {"route": options.THIS_GPU},
            {"shares_images": False},
        ):
            self.start()
            self.configure(**changes)
            self.run_image()
            self.assertIsNone(self.partner, changes)

    def test_a_picked_image_keeps_its_division_and_an_unshared_one_stays_so(self):
        self.start(1.2)
        partners = []
        for _ in range(3):
            self.run_image()
            partners.append(self.partner)
        self.world.household.gpus[1].slowdown = 4.0
        for seed in (1, 2):
            self.run_image(seed=str(seed))
            self.assertEqual(self.partner, partners[seed - 1])
        self.assertNotIn("without", self.world.read_tab()["note"], "the picked image waits for its slow GPU")

    def run_as_announced(self, seed):
        """Runs the open workflow. Returns the GPUs of its record, which must be those that the tab has announced."""
        self.world.guess = Prompt("", GUIDED, seed=seed)
        self.world.tick_soon()
        self.world.wait(5)
        announced = self.world.read_tab()["route"]["next"]["gpus"]
        self.run_image(seed=seed)
        self.assertEqual(self.world.read_tab()["records"][-1]["gpus"], announced, seed)
        return announced

    def test_a_picked_image_takes_the_announced_route_and_later_images_still_share(self):
        both = ["this GPU", ATTIC]
        self.start()
        self.configure(shares_images=False)
        self.assertEqual(self.run_as_announced("alone"), ["this GPU"])
        self.configure(shares_images=True)
        seeds = ("shared", "another", "alone", "later")
        self.assertEqual(list(map(self.run_as_announced, seeds)), [both, both, ["this GPU"], both])
        self.configure(shares_images=False)
        self.assertEqual(self.run_as_announced("shared"), both)

    def test_a_cancelled_prompt_has_both_gpus_that_shared_its_steps(self):
        self.start()
        self.run_image()
        self.world.run_queue([Prompt("cancelled", GUIDED)], stop_seconds=3.0)
        self.world.executor.is_interrupted = True
        self.world.wait(10)
        record = self.world.read_tab()["records"][-1]
        self.assertEqual((record["has_succeeded"], record["gpus"]), (False, ["this GPU", ATTIC]))

    def test_a_gpu_that_has_become_slow_drops_out(self):
        self.start()
        self.run_image()
        self.world.household.gpus[1].slowdown = 10.0
        self.assertLess(self.world.run_queue([Prompt("slow", GUIDED)]), 1.15 * self.time_alone())
        self.assertIn(f"ComfyUI is faster than waiting for {ATTIC}", self.world.read_tab()["note"])
        self.world.wait(10)
        self.run_image()
        self.assertIsNone(self.partner)

    def test_the_route_names_the_cause_while_a_partner_is_left_out(self):
        self.start()
        self.run_image()
        state = self.world.scheduler.state
        state.backoffs.count(backoffs.identify_partner(state.latest.plan, ATTIC), "of a test")
        self.assertIn(f"without {ATTIC}, because of a test", route_view.describe(state)["next"]["reason"])

    def test_a_frozen_or_crashed_child_delays_no_image(self):
        for fault in ("freeze", "crash"):
            self.start()
            self.run_image()
            self.world.run_queue([Prompt(fault, GUIDED)], stop_seconds=2.0)
            getattr(self.world.children, fault)(self.world.find_gpu(ATTIC))
            self.world.wait(1.15 * self.time_alone() - 2.0)
            self.assertEqual(self.world.places.get(fault), HERE)
            self.world.wait(900)
            self.run_image()
            self.assertLess(self.run_image(), 0.6 * self.time_alone(), fault)


class SharingWithGuest(Sharing):
    PROCESS = "guest"


class BeforeRun(Household):
    def edit(self, model, seconds):
        self.world.guess = Prompt("", model, seed="next")
        self.world.tick_soon()
        self.world.wait(seconds)

    def test_a_faster_gpu_has_the_chosen_model_at_run(self):
        self.start(0.2)
        self.run_image()
        warm_seconds = self.run_image()
        self.edit(OTHER, 10)
        self.assertLess(self.run_image(OTHER), 1.1 * warm_seconds)

    def test_the_first_prompt_finds_the_models_too(self):
        self.start()
        self.edit(GUIDED, 10)
        epoch = self.world.scheduler.state.epoch
        self.world.post(events.CacheEmptied())
        self.assertEqual(
            self.world.scheduler.state.pool.find_loaded(ATTIC, epoch).files,
            self.list_jobs(Purpose.PRELOAD)[0].plan.files,
        )
        self.assertEqual(self.world.scheduler.state.epoch, epoch)

    def test_scrolling_through_the_models_loads_only_the_last_one(self):
        self.start()
        for number in range(40):
            self.edit(GUIDED._replace(name=f"model {number}"), 0.6)
        self.world.wait(60)
        self.assertEqual(
            [job.plan for job in self.list_jobs(Purpose.PRELOAD)], [self.world.scheduler.state.preview.plan]
        )

    def test_a_glance_at_a_large_model_does_not_delay_run(self):
        for slowdown in (0.3, 1.2):
            self.start(slowdown)
            self.run_image()
            self.run_image()
            self.edit(OTHER._replace(load_seconds=40.0), 3)
            self.edit(GUIDED, 0.1)
            self.assertLess(self.run_image(), 1.15 * (GUIDED.load_seconds + self.time_alone()), slowdown)

    def test_unload_models_ends_a_preload(self):
        self.start()
        self.edit(OTHER, 3)
        self.world.post(events.FreeRequested({"unload_models": True, "free_memory": True}))
        self.world.wait(60)
        state = self.world.scheduler.state
        self.assertEqual(
            (len(self.list_jobs(Purpose.PRELOAD)), state.pool.find_loaded(ATTIC, state.epoch).files), (1, set())
        )

    def test_unload_models_lasts(self):
        self.start()
        self.run_image()
        self.world.post(events.FreeRequested({"unload_models": True, "free_memory": True}))
        self.world.wait(120)
        self.assertEqual(self.list_jobs(Purpose.PRELOAD), [])

    def test_nothing_loads_for_this_gpu_only(self):
        self.start()
        self.configure(route=options.THIS_GPU)
        self.edit(OTHER, 60)
        self.assertEqual(self.list_jobs(Purpose.PRELOAD), [])

    def test_run_instant_uses_the_other_gpu_without_the_setting(self):
        self.start()
        self.run_image(DISTILLED)
        self.assertEqual(self.list_jobs(Purpose.GUESS), [])
        seed = "first"
        for number in range(8):
            self.world.run_queue([Prompt(f"instant {number}", DISTILLED, seed=seed)])
            self.world.wait(0.3)
            seed = self.world.guess.seed
        self.assertGreaterEqual([self.world.places[f"instant {number}"] for number in range(8)].count(ATTIC), 3)

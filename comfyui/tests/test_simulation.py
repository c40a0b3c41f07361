# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The core's schedule in simulated households. python comfyui/tests/simulation runs many more of them."""

import sys
import unittest

from simulation import baselines, figures, household
from simulation.household import GPU, OWN_GPU, Household, Model, Outage, make_queue
from simulation.world import World

from comfyui.lookahead.core import actions
from comfyui.lookahead.core.forecast import STEP

MODEL = Model("model")


def make_world(*slowdowns, **conditions):
    """Returns a household whose GPUs a, b and so on have these multiples of ComfyUI's times."""
    others = [GPU(name, slowdown) for name, slowdown in zip("abcdefg", slowdowns)]
    return World(Household([GPU(OWN_GPU), *others], **conditions))


def run(world, name, models):
    """Runs a queue and waits. Returns its seconds, and the GPU of each prompt, with "-" for ComfyUI's."""
    prompts = make_queue(name, models)
    seconds = world.run_queue(prompts)
    world.wait(60)
    return seconds, "".join(world.places[prompt.id] or "-" for prompt in prompts)


def list_actions(world, kind):
    return [action for action in world.actions if isinstance(action, kind)]


def count_calls(function, *args):
    """Returns the number of Python calls, which unlike the CPU time is the same in every run."""
    calls = []
    sys.setprofile(lambda frame, event, argument: calls.append(1) if "core" in frame.f_code.co_filename else None)
    try:
        function(*args)
    finally:
        sys.setprofile(None)
    return len(calls)


class Households(unittest.TestCase):
    def test_queues_are_as_fast_as_with_a_dispatcher_and_never_slower_than_alone(self):
        ratios = figures.compare(range(1, 31))
        to_dispatcher = [each.to_dispatcher for each in ratios]
        self.assertLessEqual(figures.find_percentile(to_dispatcher, 50), 1.0)
        self.assertLessEqual(figures.find_percentile(to_dispatcher, 95), 1.1)
        self.assertLessEqual(max(each.to_alone for each in ratios), 1.03)

    def test_noise_copies_pauses_and_losses_lose_no_prompt_and_leave_no_job(self):
        for seed in range(1, 7):
            with self.subTest(seed=seed):
                drawn = household.draw(seed, is_rough=True)
                world = World(drawn)
                self.assertLess(sum(world.run()), sum(baselines.run_alone(drawn)))
                self.assertEqual(world.places.keys(), {prompt.id for queue in drawn.queues for prompt in queue})
                world.wait(600)
                prepared = {action.job.id for action in list_actions(world, actions.PrepareJob)}
                self.assertEqual({action.job.id for action in list_actions(world, actions.DiscardJob)}, prepared)

    def test_equal_events_give_equal_actions_and_each_decision_has_a_reason(self):
        worlds = [World(household.draw(3, is_rough=True)) for _ in range(2)]
        self.assertEqual(*(world.run() for world in worlds))
        self.assertEqual(*([type(action) for action in world.actions] for world in worlds))
        reasons = [action.reason for action in worlds[0].actions if hasattr(action, "reason")]
        reasons += [action.job.reason for action in list_actions(worlds[0], actions.PrepareJob)]
        self.assertGreater(len(reasons), 20)
        self.assertNotIn("", reasons)

    def test_the_cores_work_does_not_grow_with_the_queue(self):
        short, long = (count_calls(figures.run_long_queue, length) for length in (200, 2000))
        self.assertEqual(long, short)


class NoIdleGPU(unittest.TestCase):
    def test_unequal_gpus_get_prompts_in_proportion_to_their_speeds(self):
        world = make_world(0.5, 2.0)
        run(world, "first", [MODEL] * 8)
        _, places = run(world, "second", [MODEL] * 28)
        self.assertEqual([places.count(gpu) for gpu in "-ab"], [8, 16, 4])

    def test_six_prompts_with_six_models_are_shared(self):
        world = make_world(1.0)
        models = [Model(f"model {number}") for number in range(6)]
        for name in ("first", "second"):
            self.assertGreaterEqual(run(world, name, models)[1].count("a"), 2)

    def test_each_gpu_keeps_one_of_two_alternating_models(self):
        world = make_world(0.7)
        models = [Model(name, load_seconds=8.0) for name in "xy"] * 8
        run(world, "first", models)
        world.loads.clear()
        run(world, "second", models)
        self.assertLessEqual(world.loads["a"], 3)

    def test_slow_second_step_cancels_no_job(self):
        world = make_world(1.0, slow_step_seconds=6.0)
        run(world, "first", [MODEL] * 12)
        self.assertEqual([action.reason for action in list_actions(world, actions.CancelJob)], [])
        self.assertEqual(world.scheduler.state.forecast.times.find("a", "OTHER_PCS model", STEP).values, (1.0, 1.0))

    def test_one_slow_job_does_not_sideline_a_gpu(self):
        for has_earlier_times in (False, True):
            with self.subTest(has_earlier_times=has_earlier_times):
                world = make_world(1.0)
                if has_earlier_times:
                    run(world, "earlier", [MODEL] * 6)
                world.household.gpus[1].slowdown = 6.0
                world.run_queue(make_queue("slow", [MODEL] * 6))
                world.household.gpus[1].slowdown = 1.0
                self.assertGreaterEqual(run(world, "next", [MODEL] * 4)[1].count("a"), 1)
                self.assertEqual(run(world, "last", [MODEL] * 4)[1].count("a"), 2)

    def test_gpu_that_was_slow_for_long_is_measured_again(self):
        world = make_world(6.0)
        run(world, "slow", [MODEL] * 24)
        world.household.gpus[1].slowdown = 1.0
        world.wait(300)
        self.assertGreaterEqual(run(world, "next", [MODEL] * 4)[1].count("a"), 1)

    def test_emptied_gpu_loads_its_model_although_that_exceeds_the_queue(self):
        world = make_world(1.0)
        model = Model("model", load_seconds=50.0)
        run(world, "first", [model] * 8)
        world.scheduler.state.pool.unload()
        run(world, "short", [model] * 4)
        self.assertEqual(run(world, "next", [model] * 4)[1].count("a"), 2)

    def test_useless_gpu_costs_no_time(self):
        world = make_world(20.0, queues=[make_queue(name, [MODEL] * 6) for name in "ab"])
        for seconds, alone in zip(world.run(), baselines.run_alone(world.household)):
            self.assertLess(seconds, 1.001 * alone)

    def test_child_stays_with_its_gpu(self):
        world = make_world(0.6, 1.0, 1.7)
        run(world, "first", [MODEL] * 24)
        run(world, "second", [MODEL] * 24)
        self.assertEqual(len({(sent.child, sent.job.gpu) for sent in list_actions(world, actions.SendJob)}), 3)

    def test_only_child_goes_to_the_faster_gpu(self):
        world = make_world(3.0, 0.8, max_children=1)
        run(world, "first", [MODEL] * 8)
        _, places = run(world, "second", [MODEL] * 12)
        self.assertEqual(set(places), {"-", "b"})

    def test_client_with_one_waiting_prompt_gains(self):
        for slowdown, served in ((1.0, 4), (1 / 6, 7)):
            with self.subTest(slowdown=slowdown):
                world = make_world(slowdown, max_waiting=1)
                run(world, "first", [MODEL] * 4)
                self.assertEqual(run(world, "second", [MODEL] * 8)[1].count("a"), served)

    def test_paused_gpu_works_again_in_the_same_queue(self):
        world = make_world(1.0)
        run(world, "first", [MODEL] * 4)
        world.household.gpus[1].outages = (Outage(4.0, 20.0, is_pause=True),)
        _, places = run(world, "second", [MODEL] * 10)
        self.assertEqual(places[:3], "---")
        self.assertGreaterEqual(places.count("a"), 3)


class Restart(unittest.TestCase):
    def setUp(self):
        earlier = make_world(2.0)
        run(earlier, "first", [MODEL] * 12)
        self.household = earlier.household
        self.stored = earlier.stored_times

    def read_step(self, world):
        series = world.scheduler.state.forecast.times.find("a", "OTHER_PCS model", STEP)
        return series and series.best

    def test_times_are_known_before_the_first_job(self):
        self.assertAlmostEqual(self.read_step(World(self.household, self.stored)), 2.0)

    def test_times_of_other_hardware_are_forgotten(self):
        stored = self.stored._replace(devices={**self.stored.devices, "a": "another GPU"})
        self.assertIsNone(self.read_step(World(self.household, stored)))

    def test_wrong_times_cost_nothing_and_are_corrected(self):
        for factor in (0.001, 1000):
            with self.subTest(factor=factor):
                values = {key: tuple(factor * value for value in known) for key, known in self.stored.values.items() if key.gpu}
                world = World(self.household, self.stored._replace(values={**self.stored.values, **values}))
                self.assertGreaterEqual(run(world, "next", [MODEL] * 12)[1].count("a"), 3)
                self.assertAlmostEqual(self.read_step(world), 2.0)

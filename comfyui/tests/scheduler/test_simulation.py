# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The core's schedule in simulated households. python comfyui/tests/simulation runs many more of them."""

import dataclasses
import itertools
import os
import sys
import unittest
from unittest import mock

from simulation import baselines, figures, household, public_trace, scenes
from simulation.household import GPU, OWN_GPU, VARIANTS, Household, Model, Outage, Prompt, make_queue
from simulation.workflows import PACK_TEXT
from simulation.world import World

from comfyui.comfy_internals.host import user_settings
from comfyui.scheduler import actions, events, options
from comfyui.scheduler.timing.forecast import STEP
from comfyui.scheduler.timing.times import Key
from comfyui.setup import switch
from comfyui.workers import settings

CORE = os.path.dirname(events.__file__)
MODEL = Model("model")
FAULTY_VARIANTS = ("default", "agent", "default", "default", "default", "agent")
MAX_FAULTY_EVENINGS = 60


def run(world, name, models):
    """Runs a queue and waits. Returns its seconds, and the GPU of each prompt, with "-" for ComfyUI's."""
    prompts = make_queue(name, models)
    seconds = world.run_queue(prompts)
    world.wait(60)
    return seconds, "".join(world.places[prompt.id] or "-" for prompt in prompts)


def list_actions(world, kind):
    return [action for action in world.actions if isinstance(action, kind)]


def read_stored_steps(world):
    """Returns the stored times of a step of MODEL on the GPU a."""
    kind = world.find_item(Prompt("any", MODEL)).plan.kind
    return world.stored_times.values.get(Key("a", kind, STEP), ())


def count_calls(function, *args):
    """Returns the number of Python calls, which unlike the CPU time is the same in every run."""
    calls = []
    sys.setprofile(lambda frame, event, argument: calls.append(1) if CORE in frame.f_code.co_filename else None)
    try:
        function(*args)
    finally:
        sys.setprofile(None)
    return len(calls)


class Simulated(unittest.TestCase):
    VARIANT = "default"

    def make_world(self, *slowdowns, **conditions):
        """Returns a household whose GPUs have these multiples of ComfyUI's times. a is in its PC, b in another one."""
        named = enumerate(zip("abcdefg", slowdowns))
        others = [GPU(name, slowdown, is_local=index % 2 == 0) for index, (name, slowdown) in named]
        return World(Household([GPU(OWN_GPU), *others], settings=VARIANTS[self.VARIANT], **conditions))


class Households(Simulated):
    COUNT = 6  # Of the households with steady speeds. A third as many are rough, or play an evening.

    def test_queues_are_as_fast_as_with_a_dispatcher_and_never_slower_than_alone(self):
        ratios = figures.compare(range(1, 1 + self.COUNT), variant=self.VARIANT)
        to_dispatcher = [each.to_dispatcher for each in ratios]
        self.assertLessEqual(round(figures.find_percentile(to_dispatcher, 50), 3), 1.0)
        self.assertLessEqual(figures.find_percentile(to_dispatcher, 95), 1.1)
        self.assertLessEqual(max(each.to_alone for each in ratios), 1.03)

    def test_noise_copies_pauses_and_losses_lose_no_prompt_and_leave_no_job(self):
        for seed in range(1, 1 + self.COUNT // 3):
            with self.subTest(seed=seed):
                drawn = household.draw(seed, is_rough=True, variant=self.VARIANT)
                world = World(drawn)
                self.assertLess(sum(world.run()), sum(baselines.run_alone(drawn)))
                sampled = {prompt for prompt, place in world.places.items() if place is not None}
                self.assertEqual(sampled, {prompt.id for queue in drawn.queues for prompt in queue})
                world.rest()

    def test_evenings_are_faster_than_alone(self):
        ratios = figures.compare_evenings(range(1, 1 + self.COUNT // 3), self.VARIANT)
        self.assertLess(max(each.to_alone for each in ratios), 1.0)


class MoreHouseholds(Households):
    COUNT = 12


class WithoutWorkers(unittest.TestCase):
    def test_comfyui_computes_all_prompts_as_fast_as_alone(self):
        for seed in (1, 2):
            drawn = household.draw_evening(seed, variant="agent")
            world = World(drawn)
            self.assertLessEqual(sum(world.run()), 1.03 * sum(baselines.run_alone(drawn)))
            self.assertEqual(set(world.places.values()), {""})
            self.assertEqual(list_actions(world, (actions.PrepareJob, actions.StartChild)), [])


class PublicTrace(unittest.TestCase):
    def test_the_evenings_have_the_shares_of_the_trace(self):
        evenings = [public_trace.draw_evening(seed, public_trace.SDXL).queues for seed in range(200)]
        pairs = [(before[0], after) for queues in evenings for before, after in zip(queues, queues[1:])]
        for share, has_property in (
            (0.43, lambda before, queue: len(queue) == 1),
            (0.66, lambda before, queue: queue[0].text != before.text),
            (0.23, lambda before, queue: queue[0].model != before.model),
            (0.29, lambda before, queue: queue[0].lora_strength > 0),
        ):
            self.assertAlmostEqual(sum(itertools.starmap(has_property, pairs)) / len(pairs), share, delta=0.04)

    def test_an_evening_is_faster_than_alone(self):
        waits = public_trace.compare([1], public_trace.KLEIN)
        self.assertEqual(list(map(len, waits)), [public_trace.RUNS] * 3)
        self.assertLess(waits.to_alone, 1.0)


class Faults(unittest.TestCase):
    def play_rare_faults(self):
        """Returns the kinds of event in a scene with a crashed guest and shared images."""
        world = scenes.make_world("guest", 1.0)
        run(world, "first", [MODEL] * 6)
        world.post(events.GuestVersionRead(scenes.OTHER_GPU, None))
        world.post(events.GuestClassesRead(scenes.OTHER_GPU, {"OtherDetailer": "the node pack poses"}))
        world.post(events.SamplerTimed("sampler", 1.0))
        world.post(events.Noted("a model file was replaced, and is loaded again"))
        world.children.crash(world.find_gpu(scenes.OTHER_GPU))
        world.settings = dataclasses.replace(world.settings, route=options.ALL_TOGETHER)
        run(world, "shared", [MODEL])
        world.rest()
        guided = scenes.make_world("child", 1.0)
        guided.wait(60)
        run(guided, "guided", [scenes.SDXL])
        guided.run_queue([Prompt(f"overlapped{number}", MODEL) for number in range(4)], stop_seconds=1.0)
        suspended = guided.scheduler.state.running.item.id
        guided.post(events.PromptSuspended())
        guided.post(events.PromptResumed(suspended))
        guided.rest()
        return world.sent.keys() | guided.sent.keys()

    def test_evenings_with_faults_keep_the_invariants_and_send_every_kind_of_event(self):
        """It plays further evenings while a kind is missing, so that it does not depend on the luck of a few seeds."""
        unsent = {kind for kind in vars(events).values() if isinstance(kind, type) and events.Event in kind.__mro__[1:]}
        unsent -= self.play_rare_faults()
        for seed, variant in zip(range(1, MAX_FAULTY_EVENINGS + 1), itertools.cycle(FAULTY_VARIANTS)):
            with self.subTest(seed=seed, variant=variant):
                unsent -= figures.play_faulty(seed, variant).sent.keys()
            if not unsent and seed >= len(FAULTY_VARIANTS):
                break
        self.assertEqual(sorted(kind.__name__ for kind in unsent), [], "have tests/simulation send these events")


class Defaults(Simulated):
    def test_the_default_is_that_of_a_new_setup(self):
        stored = {switch.USE_OTHER_PCS: True, **switch.NEW_SETUP_VALUES}
        with mock.patch.object(user_settings, "read", lambda: stored):
            self.assertEqual(settings.read(), VARIANTS["default"])

    def test_direct_and_guest_children_compute(self):
        world = self.make_world(1.0, 1.0)
        run(world, "first", [MODEL] * 6)
        jobs = [sent.job for sent in list_actions(world, actions.SendJob) if sent.job.purpose.is_for_prompt]
        self.assertEqual({(job.gpu, job.is_guest) for job in jobs}, {("a", False), ("b", True)})

    def test_single_images_move_to_a_faster_gpu_and_a_picked_one_returns(self):
        world = self.make_world(0.2)
        self.assertEqual([run(world, name, [MODEL])[1] for name in ("first", "second", "third")][1:], ["a", "a"])
        world.household.gpus[1].slowdown = 3.0
        self.assertNotEqual([run(world, f"slow {number}", [MODEL])[1] for number in range(4)][-1], "a")
        world.run_queue([Prompt("picked", MODEL, seed="second0")])
        self.assertEqual(world.places["picked"], "a")

    def test_equal_events_give_equal_actions_and_each_decision_has_a_reason(self):
        worlds = [World(household.draw(3, is_rough=True)) for _ in range(2)]
        self.assertEqual(*(world.run() for world in worlds))
        self.assertEqual(*([type(action) for action in world.actions] for world in worlds))
        reasons = [action.reason for action in worlds[0].actions if hasattr(action, "reason")]
        reasons += [action.job.reason for action in list_actions(worlds[0], actions.PrepareJob)]
        self.assertGreater(len(reasons), 20)
        self.assertNotIn("", reasons)

    def test_the_cores_work_does_not_grow_with_the_queue(self):
        figures.run_long_queue(200, 30)  # It fills the caches.
        short, long = (count_calls(figures.run_long_queue, length, 30) for length in (200, 2000))
        self.assertEqual(long, short)


class NoIdleGPU(Simulated):
    UNEQUAL_GPUS = (((3.0, 0.8), "b"), ((3.0, 3.0, 0.8), "c"), ((0.8, 3.0), "a"))

    def test_unequal_gpus_get_prompts_in_proportion_to_their_speeds(self):
        world = self.make_world(0.5, 2.0)
        run(world, "first", [MODEL] * 8)
        _, places = run(world, "second", [MODEL] * 28)
        self.assertEqual([places.count(gpu) for gpu in "-ab"], [8, 16, 4])

    def test_six_prompts_with_six_models_are_shared(self):
        world = self.make_world(1.0)
        models = [Model(f"model {number}") for number in range(6)]
        for name in ("first", "second"):
            self.assertGreaterEqual(run(world, name, models)[1].count("a"), 2)

    def test_each_gpu_keeps_one_of_two_alternating_models(self):
        world = self.make_world(0.7)
        models = [Model(name, load_seconds=8.0) for name in "xy"] * 8
        run(world, "first", models)
        world.loads.clear()
        run(world, "second", models)
        self.assertLessEqual(world.loads["a"], 3)

    def test_slow_second_step_cancels_no_job(self):
        world = self.make_world(1.0, slow_step_seconds=6.0)
        run(world, "first", [MODEL] * 12)
        self.assertEqual([action.reason for action in list_actions(world, actions.CancelJob)], [])
        self.assertEqual([round(seconds, 6) for seconds in read_stored_steps(world)], [1.0, 1.0])

    def test_one_slow_job_does_not_sideline_a_gpu(self):
        for has_earlier_times in (False, True):
            with self.subTest(has_earlier_times=has_earlier_times):
                world = self.make_world(1.0)
                if has_earlier_times:
                    run(world, "earlier", [MODEL] * 6)
                world.household.gpus[1].slowdown = 6.0
                world.run_queue(make_queue("slow", [MODEL] * 6))
                world.household.gpus[1].slowdown = 1.0
                self.assertGreaterEqual(run(world, "next", [MODEL] * 4)[1].count("a"), 1)
                self.assertEqual(run(world, "last", [MODEL] * 4)[1].count("a"), 2)

    def test_gpu_that_was_slow_for_long_is_measured_again(self):
        world = self.make_world(6.0)
        run(world, "slow", [MODEL] * 24)
        world.household.gpus[1].slowdown = 1.0
        world.wait(300)
        self.assertGreaterEqual(run(world, "next", [MODEL] * 4)[1].count("a"), 1)

    def test_emptied_gpu_loads_its_model_although_that_exceeds_the_queue(self):
        world = self.make_world(1.0)
        model = Model("model", load_seconds=50.0)
        run(world, "first", [model] * 8)
        world.post(events.FreeRequested({"unload_models": True}))
        run(world, "short", [model] * 4)
        self.assertEqual(run(world, "next", [model] * 4)[1].count("a"), 2)

    def test_useless_gpu_costs_no_time(self):
        world = self.make_world(20.0, queues=[make_queue(name, [MODEL] * 6) for name in "ab"])
        for seconds, alone in zip(world.run(), baselines.run_alone(world.household)):
            self.assertLess(seconds, alone + 0.2, "it may wait only for the first estimates")

    def test_child_stays_with_its_gpu(self):
        world = self.make_world(0.6, 1.0, 1.7)
        run(world, "first", [MODEL] * 24)
        run(world, "second", [MODEL] * 24)
        self.assertEqual(len({(sent.child, sent.job.gpu) for sent in list_actions(world, actions.SendJob)}), 3)

    def test_only_child_goes_to_the_faster_gpu(self):
        for slowdowns, fastest in self.UNEQUAL_GPUS:
            world = self.make_world(*slowdowns, max_children=1)
            run(world, "first", [MODEL] * 8)
            places = set(run(world, "second", [MODEL] * 12)[1])
            guests = {"b"}  # It needs no process here.
            self.assertLessEqual({"-", fastest}, places)
            self.assertLessEqual(len(places - guests - {"-"}), 1)
            self.assertLessEqual(len(list_actions(world, actions.StartChild)), 2)

    def test_client_with_one_waiting_prompt_gains(self):
        for slowdown, served in ((1.0, 4), (1 / 6, 8)):
            with self.subTest(slowdown=slowdown):
                world = self.make_world(slowdown, max_waiting=1)
                run(world, "first", [MODEL] * 4)
                self.assertEqual(run(world, "second", [MODEL] * 8)[1].count("a"), served)

    def test_paused_gpu_works_again_in_the_same_queue(self):
        world = self.make_world(1.0)
        run(world, "first", [MODEL] * 4)
        world.household.gpus[1].outages = (Outage(4.0, 20.0, is_pause=True),)
        _, places = run(world, "second", [MODEL] * 10)
        self.assertEqual(places[:3], "---")
        self.assertGreaterEqual(places.count("a"), 2)


class Changes(Simulated):
    def test_a_short_queue_does_not_wait_for_a_gpu_that_has_become_much_slower(self):
        for case in scenes.SLOWED_QUEUES:
            with self.subTest(case):
                self.assertLessEqual(scenes.play_slowed_queue(*case), 1.03)

    def test_ten_fast_images_are_shared_after_a_restart_and_one_image(self):
        for case in scenes.RESTARTS:
            with self.subTest(case):
                self.assertGreaterEqual(scenes.play_restart(*case), 0.8)

    def test_a_first_decoding_is_no_stall(self):
        world = World(household.draw(38))  # Only jobs that have loaded it have computed its second queue's model.
        world.run()
        self.assertNotIn(
            "slower than forecast", " ".join(each.reason for each in list_actions(world, actions.CancelJob))
        )


class Failures(unittest.TestCase):
    def assert_bounded(self, cases):
        for case in cases:
            with self.subTest(case):
                freeze = scenes.play_freeze(*case)
                self.assertLessEqual(freeze.excess_seconds, 60)
                self.assertTrue(freeze.is_named)

    def test_a_frozen_child_delays_a_chosen_gpus_prompt_by_at_most_a_minute(self):
        self.assert_bounded(itertools.product(scenes.CHILDREN, ["menu"], ["loading", "decoding"]))

    def test_so_does_a_child_that_freezes_during_its_start(self):
        self.assert_bounded(case for case in scenes.FROZEN_STARTS + scenes.FROZEN_GUEST_STARTS if "menu" in case)

    def test_so_does_each_process_on_each_route_in_each_phase(self):
        self.assert_bounded(scenes.FREEZES + scenes.FROZEN_STARTS + scenes.FROZEN_GUEST_STARTS)

    def test_direct_jobs_resume_within_two_minutes_of_a_crash(self):
        for case in scenes.CRASHES:
            with self.subTest(case):
                self.assertLessEqual(scenes.play_crash(*case), 120)


class Breaks(Simulated):
    def setUp(self):
        self.world, self.usual_seconds = scenes.make_laptop()

    def assert_as_fast_as_before(self):
        self.assertLessEqual(run(self.world, "last", [MODEL])[0], 1.2 * self.usual_seconds)

    def test_the_models_outlast_a_break_of_fifty_minutes(self):
        self.assertLessEqual(scenes.play_break(50 * 60), 1.2)

    def test_the_models_return_with_the_user(self):
        self.world.rest()
        self.world.post(events.UserPresent())
        self.world.wait(60)
        self.assert_as_fast_as_before()

    def test_unloaded_models_do_not_return_with_the_user(self):
        self.world.post(events.FreeRequested({"unload_models": True}))
        self.world.rest()
        self.world.post(events.UserPresent())
        self.world.wait(60)
        self.assertNotIn(scenes.OTHER_GPU, self.world.loaded)

    def test_comfyui_computes_while_a_cold_gpu_gets_ready(self):
        self.world.rest()
        self.world.run_queue([Prompt("cold", MODEL, text=PACK_TEXT)])
        self.assertEqual(self.world.places["cold"], "")
        self.world.wait(15)  # The two children alone need 30 s to start.
        self.assert_as_fast_as_before()

    def test_a_cold_guest_that_needs_no_process_here_is_worth_the_wait(self):
        self.world.rest()
        prompt = Prompt("cold", MODEL)
        seconds = self.world.run_queue([prompt])
        self.assertEqual(self.world.places["cold"], scenes.OTHER_GPU)
        self.assertLess(seconds, self.world.household.time_work(self.world.household.gpus[0], prompt).seconds)


class Restart(Simulated):
    def setUp(self):
        earlier = self.make_world(2.0)
        run(earlier, "first", [MODEL] * 12)
        self.household = earlier.household
        self.stored = earlier.stored_times

    def read_step(self, world):
        """Runs a prompt with another model, so that the times are stored again."""
        run(world, "other", [Model("other")])
        return min(read_stored_steps(world), default=None)

    def test_times_are_known_before_the_first_job(self):
        self.assertAlmostEqual(self.read_step(World(self.household, self.stored)), 2.0)

    def test_times_of_other_hardware_are_forgotten(self):
        stored = self.stored._replace(devices={**self.stored.devices, "a": "another GPU"})
        self.assertIsNone(self.read_step(World(self.household, stored)))

    def test_wrong_times_cost_nothing_and_are_corrected(self):
        for factor in (0.001, 1000):
            with self.subTest(factor=factor):
                values = {
                    key: tuple(factor * value for value in known)
                    for key, known in self.stored.values.items()
                    if key.gpu
                }
                world = World(self.household, self.stored._replace(values={**self.stored.values, **values}))
                self.assertGreaterEqual(run(world, "next", [MODEL] * 12)[1].count("a"), 3)
                self.assertAlmostEqual(self.read_step(world), 2.0)

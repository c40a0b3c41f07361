# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The schedule of a queue with one model and exact forecasts. ComfyUI needs 1 s for a prompt."""

import random
import unittest

from comfyui.scheduler.placement import schedule
from comfyui.scheduler.placement.schedule import Assignment, Slot, Underway
from comfyui.scheduler.timing.forecast import Cost, forecast_shared_speedup


def make_entry(seconds_on=(), local_seconds=1.0, adoption_seconds=0.0, **fields):
    costs = {gpu: Cost(seconds, seconds, seconds) for gpu, seconds in dict(seconds_on).items()}
    return schedule.Entry(Cost(local_seconds, local_seconds, local_seconds), adoption_seconds, costs, **fields)


def assign(queue, first_turn=1.0):
    """Schedules a queue for an idle attic."""
    return schedule.assign(Slot(first_turn), queue, {"attic": Slot(0.0)})


def simulate(count, slowdowns, start_delay=0.02, adoption_seconds=0.0):
    """Returns when each prompt ends. A job is never cancelled, and ComfyUI always waits for it."""
    seconds_on = {gpu: slowdown + start_delay for gpu, slowdown in slowdowns.items()}
    busy_until = dict.fromkeys(slowdowns, 0.0)
    jobs = {}  # By prompt: the GPU and the end.
    ends = []
    now = 0.0
    running_until = 1.0

    def describe(prompt):
        if prompt not in jobs:
            return make_entry(seconds_on, adoption_seconds=adoption_seconds)
        gpu, end = jobs[prompt]
        return make_entry(adoption_seconds=adoption_seconds, job=Underway(gpu, max(0.0, end - now), can_stop=False))

    while True:
        first = len(ends) + 1
        queue = [describe(prompt) for prompt in range(first, count)]
        slots = {gpu: Slot(max(0.0, until - now)) for gpu, until in busy_until.items()}
        for position, gpu, start_in in schedule.assign(Slot(running_until - now), queue, slots).assignments:
            if not start_in:
                busy_until[gpu] = now + seconds_on[gpu]
                jobs[first + position] = (gpu, busy_until[gpu])
        now = min([running_until, *(until for until in busy_until.values() if until > now)])
        while now == running_until:
            ends.append(now)
            if len(ends) == count:
                return ends
            running_until = max(now, jobs[len(ends)][1]) + adoption_seconds if len(ends) in jobs else now + 1


class Queues(unittest.TestCase):
    def test_equal_gpus_share_a_queue(self):
        for others in (1, 2, 3):
            for delay in (0.02, 0.15):
                with self.subTest(others=others, delay=delay):
                    ends = simulate(4 * (others + 1), {f"gpu{index}": 1.0 for index in range(others)}, delay)
                    self.assertLessEqual(ends[-1], 4 * (1 + delay) + 1e-9)

    def test_half_speed_adds_half(self):
        self.assertLess(simulate(12, {"attic": 2.0})[-1], 12 / 1.5 / 0.95)

    def test_twelve_prompts_with_either_gpu_at_half_speed(self):
        for slowdown in (2.0, 0.5):
            for delay in (0.0, 0.05, 0.1):
                with self.subTest(slowdown=slowdown, delay=delay):
                    scale = min(1, slowdown)
                    end = simulate(12, {"attic": slowdown}, delay * scale, adoption_seconds=0.04 * scale)[-1]
                    self.assertGreater(12 / end, 0.85 * (1 + 1 / slowdown))

    def test_no_prompt_ends_later_than_without(self):
        rng = random.Random(1)
        for _ in range(200):
            slowdowns = {f"gpu{index}": rng.uniform(0.3, 8) for index in range(rng.randint(1, 3))}
            for index, end in enumerate(simulate(rng.randint(1, 20), slowdowns, rng.uniform(0, 0.5))):
                self.assertLessEqual(end, index + 1 + 1e-9, slowdowns)

    def test_long_queue_reaches_the_sum_of_the_speeds(self):
        for slowdown in (0.5, 1.0, 1.1, 1.5, 2.5, 6.0):
            self.assertGreater(100 / simulate(100, {"attic": slowdown})[-1], 0.9 * (1 + 1 / slowdown), slowdown)


class Assignments(unittest.TestCase):
    def test_gpu_takes_the_last_prompt_if_that_is_sooner(self):
        def takes(seconds, turn):
            return bool(assign([make_entry({"attic": seconds})], turn).assignments)

        self.assertEqual([takes(1.3, turn=0.5), takes(1.3, turn=0.3)], [True, False])
        self.assertEqual([takes(2.0, turn=1.5), takes(2.0, turn=1.0)], [True, False])

    def test_queue_ends_before_a_prompt_that_was_sampled_in_a_warm_up(self):
        queue = [make_entry({"attic": 1.3}), make_entry(job=Underway("attic", 0.0, can_stop=False))]
        self.assertEqual(assign(queue).assignments, [Assignment(0, "attic", 0.0)])

    def test_slow_gpu_takes_a_prompt_further_down(self):
        entry = make_entry({"attic": 3.0})
        self.assertEqual(assign([entry] * 5).assignments[0].position, 2)
        self.assertEqual(assign([entry] * 2).assignments, [])

    def test_no_job_on_a_gpu_that_an_earlier_prompt_needs(self):
        self.assertEqual(assign([make_entry(home=("attic",)), make_entry({"attic": 2.0})]).assignments, [])

    def test_late_result_is_given_up(self):
        self.assertEqual(assign([make_entry(job=Underway("attic", 2.5))]).too_late, [0])

    def test_short_prompt_is_not_worth_it(self):
        self.assertEqual(assign([make_entry({"attic": 0.1}, local_seconds=0.1)]).assignments, [])

    def test_one_image_gains_with_guidance_a_batch_or_a_faster_gpu(self):
        cases = ((1, [1.0], 1), (2, [1.0], 2), (2, [2.5], 1), (3, [2.0], 1.5), (1, [0.5], 2), (2, [], 1))
        for forwards, slowdowns, speedup in cases:
            self.assertEqual(forecast_shared_speedup(forwards, slowdowns), speedup)

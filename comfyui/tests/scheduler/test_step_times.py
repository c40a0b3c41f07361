# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The step timer, and the forecast of a prompt from the steps of earlier ones, with one sampler and with two."""

import types
import unittest

from prompts import node, plan_of, sampler, unchanged

from comfyui.gain.steps import RECENT_GAPS, StepTimer
from comfyui.scheduler.retries import stalls
from comfyui.scheduler.timing import forecast
from comfyui.scheduler.timing.forecast import HERE, Forecast
from comfyui.scheduler.timing.pace import Change, Pace


def plan_with(**changes):
    return plan_of(unchanged(**changes))


def plan_two_samplers(**changes):
    second = sampler(latent_image=["sampler", 0], **changes)
    return plan_with(second=second, decode=node("VAEDecode", samples=["second", 0]))


def time_steps(*reports):
    timer = StepTimer()
    for report in reports:
        timer.record(*report)
    return timer


def has_stalled(known, now, plan, gpu, pace):
    state = types.SimpleNamespace(now=now, forecast=known)
    return stalls.has_stalled(state, types.SimpleNamespace(plan=plan, gpu=gpu, pace=pace, has_unknown_work=False))


class Timer(unittest.TestCase):
    def test_loading_ignores_uploads_and_later_samplings(self):
        timer = time_steps((101, 50, 100), (112, 1, 3), (116, 3, 3), (130, 1, 3), (134, 3, 3))
        loading = [each.measure_loading(100) for each in (timer, time_steps((105, 1, 1)), time_steps())]
        self.assertEqual(loading, [10, None, None])

    def test_pause_between_samplings_is_no_step(self):
        timer = time_steps((10, 1, 2), (12, 2, 2), (50, 1, 3), (56, 3, 3))
        self.assertEqual((timer.samplings, timer.list_recent_seconds()), ([2, 3], [2, 3]))
        self.assertEqual(timer.list_recent_seconds(skipped_gaps=1), [3])
        self.assertIsNone(timer.measure_sampling(56))

    def test_only_the_latest_gaps_are_recent(self):
        timer = time_steps((0, 1, 99), (7, 2, 99), *((8 + step, 3 + step, 99) for step in range(RECENT_GAPS)))
        self.assertEqual([timer.list_recent_seconds(skipped) for skipped in (0, 1)], [[1] * RECENT_GAPS] * 2)


class Case(unittest.TestCase):
    def setUp(self):
        self.plan = plan_with()
        self.forecast = Forecast()

    def record(self, gpu, reports, change=Change.NONE):
        """Returns the pace of a prompt that began at 0. A report has the time, the sampler, its step and its total."""
        pace = Pace(0.0, change)
        for report in reports:
            pace.record_step(*report)
            self.forecast.record_pace(self.plan, gpu, pace)
        return pace


class OneSampler(Case):
    def sample(self, gpu, step_seconds, steps=4, loading_seconds=0.0):
        reports = [(loading_seconds + step * step_seconds, "sampler", step, 4) for step in range(1, steps + 1)]
        return self.record(gpu, reports, Change.FILES if loading_seconds else Change.NONE)

    def test_the_coordinators_estimate_is_used_until_steps_are_measured(self):
        self.forecast.set_estimated_seconds(self.plan.shape, {HERE: 2.0, "attic": 4.0})
        self.sample(HERE, 1.0)
        self.assertEqual(self.forecast.seconds(self.plan, "attic"), 8.0)
        self.sample("attic", 3.0)
        self.assertEqual(self.forecast.seconds(self.plan, "attic"), 12.0)

    def test_old_measurement_is_no_longer_certain(self):
        for _ in range(forecast.SPEED_SAMPLES):
            self.sample("attic", 3.0)
        self.assertEqual([self.forecast.is_certain(moment, self.plan, "attic") for moment in (20, 1000)], [True, False])

    def test_gpu_is_not_slow_if_comfyui_has_become_as_slow(self):
        for gpu, seconds in ((HERE, 0.1), ("attic", 3.0), *[(HERE, 3.0)] * forecast.SPEED_SAMPLES):
            self.sample(gpu, seconds)
        self.assertAlmostEqual(self.forecast.find_slowdown(self.plan, "attic"), 1.0)

    def test_each_gpu_has_its_own_decoding_time(self):
        for gpu, end in ((HERE, 5.0), ("attic", 8.0), ("shed", 4.5)):
            self.forecast.record_end(end, self.plan, gpu, self.sample(gpu, 1.0))
        self.assertEqual([self.forecast.seconds(self.plan, gpu) for gpu in ("attic", "shed", "new")], [8.0, 4.5, 5.0])

    def test_loading_is_not_counted(self):
        self.forecast.record_end(65.0, self.plan, HERE, self.sample(HERE, 1.0, loading_seconds=60.0))
        self.assertEqual(self.forecast.seconds(self.plan, HERE), 5.0)

    def test_a_gpu_loads_as_fast_as_comfyui_until_its_own_load_is_timed(self):
        def find_loading_seconds(gpu):
            return self.forecast.seconds(self.plan, gpu, Change.FILES) - self.forecast.seconds(self.plan, gpu)

        def load(gpu, seconds):
            self.forecast.record_end(seconds + 4.0, self.plan, gpu, self.sample(gpu, 1.0, loading_seconds=seconds))

        load(HERE, 10.0)
        self.sample("attic", 1.0)
        self.assertEqual(find_loading_seconds("attic"), 10.0)
        load("attic", 60.0)
        self.assertEqual([find_loading_seconds(gpu) for gpu in (HERE, "attic")], [10.0, 60.0])

    def test_remaining_time_and_stall(self):
        pace = self.sample("attic", 1.0, steps=2)
        self.assertEqual(self.forecast.remaining(2.25, self.plan, "attic", pace), 1.75)
        verdicts = [has_stalled(self.forecast, moment, self.plan, "attic", pace) for moment in (4, 5)]
        self.assertEqual(verdicts, [False, True])

    def test_first_adoption_does_not_count(self):
        self.forecast.record_adoption(30.0, self.plan, 30.0)
        self.assertEqual(self.forecast.adoption_seconds(self.plan), 0.0)
        self.forecast.record_adoption(32.0, self.plan, 2.0)
        self.assertEqual(self.forecast.adoption_seconds(self.plan), 2.0)

    def test_parallel_steps_load_no_model_and_are_timed_in_pairs(self):
        paired = plan_with(pairs=node("DistorchParallelSteps", model=["model", 0]), sampler=sampler(model=["pairs", 0]))
        self.assertEqual(paired.loaders, self.plan.loaders)
        pace = Pace(0.0)
        for step, now in enumerate((10.0, 30.0, 30.0, 50.0, 50.0), 1):
            pace.record_step(now, "sampler", step, 8, paired.steps_at_once)
        self.assertEqual((pace.done, pace.step_seconds), (5, 10.0))


class TwoSamplers(Case):
    # These are four steps of 1 s, and two of 5 s.
    TWO_SIZES = [*((step, "sampler", step, 4) for step in range(1, 5)), (9, "second", 1, 2), (14, "second", 2, 2)]

    def setUp(self):
        super().setUp()
        self.plan = plan_two_samplers()

    def test_change_of_models_between_samplers_is_no_stall(self):
        reports = [(1, "sampler", 1, 2), (2, "sampler", 2, 2), (12, "second", 1, 2), (13, "second", 2, 2)]
        self.forecast.record_end(14, self.plan, HERE, self.record(HERE, reports))
        self.assertTrue(has_stalled(self.forecast, 9, self.plan, "new", self.record("new", reports[:1])))
        self.assertFalse(has_stalled(self.forecast, 15, self.plan, "new", self.record("new", reports[:2])))

    def test_second_sampler_has_its_measured_steps_before_it_reports(self):
        self.plan = plan_two_samplers(steps=20)
        reports = [(1, "sampler", 1, 2), (2, "sampler", 2, 2), (3, "second", 1, 2), (4, "second", 2, 2)]
        self.forecast.record_end(4, self.plan, HERE, self.record(HERE, reports))
        self.assertEqual(self.forecast.remaining(1, self.plan, HERE, self.record(HERE, reports[:1])), 3.0)

    def test_larger_second_stage_is_forecast_and_is_no_stall(self):
        self.forecast.record_end(14, self.plan, HERE, self.record(HERE, self.TWO_SIZES))
        self.assertEqual([self.forecast.seconds(self.plan, gpu) for gpu in (HERE, "new")], [14.0, 14.0])
        for steps, now in ((2, 2), (4, 4), (5, 9)):
            pace = self.record("attic", self.TWO_SIZES[:steps])
            self.assertEqual(self.forecast.remaining(now, self.plan, "attic", pace), 14 - now)
        verdicts = [has_stalled(self.forecast, moment, self.plan, "attic", pace) for moment in (14, 20)]
        self.assertEqual(verdicts, [False, True])

    def test_gpu_that_runs_only_the_second_stage_is_not_slow(self):
        self.record(HERE, self.TWO_SIZES)
        self.record("attic", self.TWO_SIZES[4:])
        self.assertEqual(self.forecast.find_slowdown(self.plan, "attic"), 1.0)

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The step-parallel sampler. tests/real/overlap.py has ComfyUI's own samplers and a real cluster."""

import functools
import itertools
import types
import unittest
from unittest import mock

import comfy.model_management as mm
import server
import torch
from comfy import context_windows, hooks, samplers
from comfy.patcher_extension import WrappersMP

from comfyui.nodes import parallel_steps
from comfyui.split_model import remote
from comfyui.split_model.deferred import steps as deferred_steps
from comfyui.split_model.forwards import replicas
from comfyui.split_model.sampling import batching
from models import test_deferred_windows as windows
from models.test_recorder import noise

STEPS = 6


def sample(model, cfg=1.0, negative_tokens=6, steps=STEPS, enabled=True, positive=None, **kwargs):
    model = parallel_steps.ParallelSteps().patch(model, enabled)[0]
    guider = samplers.Guider(model, positive or server.condition(), server.condition(negative_tokens, seed=2), cfg)
    torch.manual_seed(1)
    return guider.sample(noise(1, 16, 8, 8), torch.linspace(1, 0, steps + 1), **kwargs)


def sample_in_sequence(*args, **kwargs):
    with mock.patch.object(deferred_steps, "_find_obstacle", return_value="a test"):
        return sample(*args, **kwargs)


def with_momentum(model):
    """Adds a guidance function that keeps state, as APG does."""
    model, seen = model.clone(), []
    model.model_options["sampler_post_cfg_function"] = [
        lambda args: seen.append(args["denoised"]) or sum(seen[-2:]) / 2
    ]
    return model


class LocalModel(unittest.TestCase):
    def list_inputs(self, name, sigmas):
        """Samples dx/dsigma = x from x = 1. Returns the model's inputs, followed by the result."""
        seen = []

        def model(x, sigma, **_):
            seen.append(float(x))
            return x - sigma * x

        model.inner_model = types.SimpleNamespace(inner_model=None)
        function = parallel_steps.StepParallelSampler().select(name)[0].sampler_function
        with self.assertLogs("distorch", "WARNING"):
            result = function(model, torch.ones(1, 1), torch.tensor(sigmas), {"model_options": {}}, bool, True)
        return [*seen, float(result)]

    def test_the_second_input_of_a_pair_is_extrapolated(self):
        self.assertEqual(self.list_inputs("euler", [2, 1.5, 1, 0.5, 0]), [1, 0.5, 0, 0.25, 0.125])

    def test_heun_pairs_the_calls_of_one_step(self):
        self.assertEqual(self.list_inputs("heun", [1.5, 1, 0.5, 0]), [1, 0.5, 0.625, 0.375, 0.375, 0.1875])

    def test_churn_and_other_packs_are_refused(self):
        churning, foreign = samplers.sampler_object("euler"), samplers.sampler_object("euler")
        churning.extra_options["s_churn"] = 1.0
        foreign.sampler_function = functools.wraps(foreign.sampler_function)(lambda: None)
        for sampler, reason in ((churning, "s_churn"), (foreign, "not one of ComfyUI's"), (object(), "sampler object")):
            with self.assertRaisesRegex(ValueError, reason):
                parallel_steps.make_parallel(sampler)


class HandWritten(windows.HandWrittenCase):
    def test_an_overlap_changes_nothing(self):
        mask = (noise(1, 1, 8, 8) > 0).float()
        for cfg, tokens, forwards in ((1.0, 6, 1), (2.0, 6, 2), (2.0, 9, 2)):
            with self.subTest(cfg=cfg, tokens=tokens):
                want, previews = sample_in_sequence(with_momentum(self.model), cfg, tokens, mask=mask), {}
                self.forwards, self.in_flight = [], []
                got = sample(with_momentum(self.model), cfg, tokens, mask=mask, callback=previews.__setitem__)
                self.assertTrue(torch.equal(got, want))
                self.assertEqual((max(self.in_flight), len(self.forwards)), (2 * forwards, STEPS * forwards))
                self.assertEqual(list(previews), list(range(STEPS)))

    def test_one_or_two_steps_are_exact(self):
        for steps in (1, 2, 3):
            exact = sample(self.model, steps=steps, enabled=False)
            self.assertEqual(torch.equal(sample(self.model, steps=steps), exact), steps < 3)
            line = self.forwards[-1].of.outcome.describe()
            self.assertEqual("parallel steps, which change the output" in line, steps == 3)

    def test_either_node_or_both_give_one_image(self):
        sampler, want = parallel_steps.StepParallelSampler().select("euler")[0], sample(self.model)
        for enabled in (False, True):
            self.assertTrue(torch.equal(sample(self.model, enabled=enabled, sampler=sampler), want))

    def test_the_first_step_asks_for_a_replica_of_its_class(self):
        with mock.patch.object(replicas, "demand") as demand:
            sample(self.model)
        self.assertEqual(demand.call_args_list[0], mock.call(mock.ANY, 2, STEPS, any_class=False, interval=mock.ANY))

    def test_an_ancestral_sampler_is_refused_by_name(self):
        with self.assertRaisesRegex(ValueError, "euler_ancestral .* adds new noise .* choose one of euler, heun"):
            sample(self.model, sampler=samplers.sampler_object("euler_ancestral"))
        self.assertEqual(self.forwards, [])

    def test_code_with_state_runs_in_sequence_and_is_named(self):
        cached, wrapped, masked, windowed = (self.model.clone() for _ in range(4))
        cached.model_options["transformer_options"]["easycache"] = object()
        wrapped.add_wrapper_with_key(
            WrappersMP.APPLY_MODEL, "other", lambda call, *args, **kwargs: call(*args, **kwargs)
        )
        masked.model_options["denoise_mask_function"] = with_momentum
        windowed.model_options["context_handler"] = context_windows.IndexListContextHandler()
        scheduled = server.condition()
        scheduled[0][1]["hooks"] = hooks.HookGroup(hooks.Hook({}, (1.0, 0.5)))
        for name, model, positive in (
            ("EasyCache", cached, None),
            ("a wrapper", wrapped, None),
            ("another pack's with_momentum", masked, None),
            ("context windows", windowed, None),
            ("hook keyframes", self.model, scheduled),
        ):
            with self.subTest(name), self.assertLogs("comfyui.cluster.late", "WARNING") as logs:
                sample(model, steps=3, positive=positive)
                self.assertIn(f"in sequence because of {name}", "".join(logs.output))
                self.assertEqual(max(self.in_flight), 1)

    def test_an_interrupt_cancels_both_steps(self):
        run = remote.Forward.run

        def wait_for_cancel(forward):
            if forward.step == 2:
                mm.interrupted.set()
            return forward.call.cancelled.wait() if forward.step else run(forward)

        with (
            mock.patch.object(remote.Forward, "run", wait_for_cancel),
            self.assertRaises(mm.InterruptProcessingException),
        ):
            sample(self.model)
        self.assertEqual([forward.call.cancelled.is_set() for forward in self.forwards], [False, True, True])


class Recorded(windows.RecordedCase):
    def assert_like_sequence(self, make_model, cfg=1.0):
        """Returns the largest number of forwards in flight."""
        with (
            mock.patch("comfyui.split_model.recording.ahead.Predictor.predict", return_value=None),
            mock.patch("comfyui.split_model.recording.ahead.FirstStepPredictor.predict", return_value=None),
        ):
            want = sample_in_sequence(make_model(), cfg)
            self.forwards.in_flight.clear()
            self.assertTrue(torch.equal(sample(make_model(), cfg), want))
        return max(self.forwards.in_flight)

    def make_counting_model(self):
        counts = itertools.count(1)
        return self.patched(lambda h, sigma: h / next(counts) + torch.randn(h.shape))

    def test_an_overlap_changes_nothing(self):
        self.assertEqual(self.assert_like_sequence(lambda: with_momentum(self.model), 2.0), 2)
        with mock.patch.object(batching, "MAX_BATCH_BYTES", 0):
            self.assertEqual(self.assert_like_sequence(lambda: self.model, 2.0), 4)

    def test_a_patch_sees_each_step_once_and_in_order(self):
        self.assertEqual(self.assert_like_sequence(self.make_counting_model), 2)

    def test_guidance_may_read_the_state_of_a_patch(self):
        self.assertEqual(self.assert_like_sequence(lambda: with_momentum(self.make_counting_model())), 1)

    def test_a_patch_that_keeps_values_gets_finished_ones(self):
        def make_model():
            kept = [0.0]
            return self.patched(lambda h, sigma: kept.append(h + kept.pop() / 2) or kept[0])

        self.assertEqual(self.assert_like_sequence(make_model), 1)

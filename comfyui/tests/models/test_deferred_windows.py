# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Context windows that are sent ahead. tests/real/overlap.py has ComfyUI's own handler and a real cluster."""

import threading
from unittest import mock

import case
import comfy.model_management as mm
import server
import torch
from comfy import context_windows
from comfy.patcher_extension import CallbacksMP, WrappersMP
from comfy.samplers import Guider
from local_forwards import LocalForwards

from comfyui.split_model import remote
from comfyui.split_model.deferred import batches
from comfyui.split_model.forwards import model_calls, replicas, runs
from comfyui.split_model.models import diffusion
from comfyui.split_model.recording import headers
from comfyui.split_model.sampling import batching
from models import test_recorded
from models.test_recorder import noise

WINDOWS, STEPS = 6, 2


def sample(model, cfg=1.0, negative_tokens=6, handler=None):
    model = model.clone()
    model.model_options["context_handler"] = handler or context_windows.IndexListContextHandler()
    guider = Guider(model, server.condition(), server.condition(negative_tokens, seed=2), cfg)
    torch.manual_seed(1)
    return guider.sample(noise(1, 8 + 8 * WINDOWS, 8, 8), torch.linspace(1, 0, STEPS + 1))


def sample_in_sequence(*args, **kwargs):
    with mock.patch.object(batches, "begin", return_value=None):
        return sample(*args, **kwargs)


class HandWrittenCase(case.Connected):
    """Logs the forwards of a hand-written model, and how many were in flight after each start."""

    def setUp(self):
        super().setUp()
        self.model, self.in_flight, self.forwards = self.load(), [], []
        start, gather, lock, uncollected = remote.RemoteModel.start, runs.gather, threading.Lock(), set()

        def log_start(*args):
            forwards, futures = start(*args)
            with lock:
                uncollected.update(forwards)
                self.forwards += forwards
                self.in_flight.append(len(uncollected))
            return forwards, futures

        def log_gather(forwards, *args):
            with lock:
                uncollected.difference_update(forwards)
            return gather(forwards, *args)

        self.enterContext(mock.patch.object(remote.RemoteModel, "start", log_start))
        self.enterContext(mock.patch.object(runs, "gather", log_gather))
        self.enterContext(mock.patch.object(replicas, "count_ready", return_value=2))


class HandWritten(HandWrittenCase):
    def test_four_forwards_are_in_flight(self):
        for cfg, tokens, forwards in ((1.0, 6, 1), (2.0, 6, 2), (2.0, 9, 2)):
            with self.subTest(cfg=cfg, tokens=tokens):
                want = sample_in_sequence(self.model, cfg, tokens)
                self.forwards, self.in_flight = [], []
                self.assertTrue(torch.equal(sample(self.model, cfg, tokens), want))
                self.assertEqual((max(self.in_flight), len(self.forwards)), (4, forwards * WINDOWS * STEPS))

    def test_patches_never_see_a_rehearsal(self):
        seen = []

        def wrap(executor, *args):
            seen.append(1)
            return executor(*args)

        models = [self.model.clone() for _ in range(3)]
        models[0].add_wrapper_with_key(WrappersMP.CALC_COND_BATCH, "easycache", wrap)
        models[1].model_options["model_function_wrapper"] = lambda apply, args: wrap(apply, *args)
        models[2].add_callback_with_key(CallbacksMP.ON_PREPARE_STATE, None, lambda *args: seen.append(1))
        for model in models:
            seen.clear()
            sample(model)
            self.assertEqual((len(seen), max(self.in_flight)), (WINDOWS * STEPS, 1))

    def test_a_handler_with_other_code_runs_in_sequence(self):
        handlers = [context_windows.IndexListContextHandler() for _ in range(2)]
        handlers[0].callbacks["execute_start"] = {None: [print]}
        handlers[1].context_schedule.func = lambda x: context_windows.list_windows(x)
        for handler in (*handlers, type("Other", (context_windows.IndexListContextHandler,), {})()):
            sample(self.model, handler=handler)
        self.assertEqual(max(self.in_flight), 1)

    def test_an_interrupt_cancels_four_forwards(self):
        def wait_for_cancel(forward):
            if forward.step == 3:
                mm.interrupted.set()
            forward.call.cancelled.wait()

        with mock.patch.object(remote.Forward, "run", wait_for_cancel):
            with self.assertRaises(mm.InterruptProcessingException):
                sample(self.model)
        self.assertEqual([forward.call.cancelled.is_set() for forward in self.forwards], [True] * 4)
        self.assertIsNone(model_calls.find_scheduler(self.model.remote))


class RecordedCase(case.Connected):
    run_loader = test_recorded.Recorded.run_loader

    def setUp(self):
        super().setUp()
        self.tensors = {t["name"]: noise(*t["shape"]) / 8 for t in server.tensors(True)}
        self.forwards = LocalForwards(self, self.cluster)
        self.backend, deployment = self.forwards.backend, self.forwards.deployment
        with (
            mock.patch.object(headers, "get", return_value={"id": "m1"}),
            mock.patch.multiple(diffusion, _run_loader=self.run_loader, _deployment=lambda *_: deployment),
        ):
            self.model = self.load("tiny", "f32")
        self.model.model_options["transformer_options"]["rope_options"] = {"scale_x": 2.0}  # so that it is recorded

    def patched(self, patch):
        model = self.model.clone()
        model.set_model_patch(patch, "double_block")
        return model


class Recorded(RecordedCase):
    def assert_like_sequence(self, make_model, cfg=1.0):
        """Returns the largest number of forwards in flight."""
        with mock.patch("comfyui.split_model.recording.ahead.Predictor.predict", return_value=None):
            want = sample_in_sequence(make_model(), cfg)
        self.forwards.in_flight.clear()
        self.assertTrue(torch.equal(sample(make_model(), cfg), want))
        return max(self.forwards.in_flight)

    def test_four_forwards_are_in_flight(self):
        self.assertEqual(self.assert_like_sequence(lambda: self.model, 2.0), 4)
        self.assertEqual(len(self.forwards.in_flight), WINDOWS * STEPS)
        with mock.patch.object(batching, "MAX_BATCH_BYTES", 0):
            self.assertEqual(self.assert_like_sequence(lambda: self.model, 2.0), 4)
        self.assertEqual(len(self.forwards.in_flight), 2 * WINDOWS * STEPS)

    def test_a_patch_sees_each_window_once_and_in_order(self):
        def make_model():
            counts = iter(range(1, 100))
            return self.patched(lambda h, sigma: h / next(counts) + torch.randn(h.shape))

        self.assertEqual(self.assert_like_sequence(make_model), 4)

    def test_a_patch_that_keeps_values_gets_finished_ones(self):
        def make_model():
            kept = [0.0]

            def blend(h, sigma):
                kept.append(h + kept.pop() / 2)
                return kept[0]

            return self.patched(blend)

        self.assertEqual(self.assert_like_sequence(make_model), 1)

    def test_a_patch_that_raises_cancels_the_forwards(self):
        counts = iter(range(WINDOWS + 3))
        with self.assertRaises(StopIteration):
            sample(self.patched(lambda h, sigma: h * next(counts)))
        self.assertEqual([f.call.cancelled.is_set() for f in self.forwards.sent], [False] * WINDOWS + [True] * 3)
        self.assertIsNone(model_calls.find_scheduler(self.forwards.deployment))

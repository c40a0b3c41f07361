# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The recorder's fast paths give the graphs of its ordinary path."""

import gc
from unittest import mock

import numpy
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from comfyui.split_model import recording
from comfyui.split_model.recording import recorder, shortcuts
from models.test_recorder import Case, noise, operations


def use_all_methods(w):
    y = noise(2, 8) @ w
    y = y.view(2, 2, 4).transpose(1, 2).reshape([2, 8]).unsqueeze(0).permute(0, 2, 1).squeeze(0).movedim(0, 1)
    y = y.reshape(numpy.int64(2), 8).flatten().expand(2, 16).reshape(torch.Size((4, 8)))
    y = y.to(torch.bfloat16).float().to(dtype=torch.float32).to("cpu") + w[:4].to(y)
    y += y * y - w[4:] * 0.5
    return torch.stack(
        [y * 1, y * 1.0, y * 0.0, y * -0.0, 2 * y, 1 + y, y + noise(8), y.to(torch.float32, copy=True)]
    ).view(torch.int32)


class Shortcuts(Case):
    def count_dispatches(self, function):
        """Returns the graph of a function, and how many of its operations went through PyTorch's dispatcher."""
        dispatch, seen = recorder.Recorder.dispatch, []

        def counting(active, op, args, kwargs):  # a mock would keep the arguments alive, which makes them outputs
            seen.append(op)
            return dispatch(active, op, args, kwargs)

        with mock.patch.object(recorder.Recorder, "dispatch", counting):
            return recording.trace(function, self.w), len(seen)

    def test_graph_and_result_are_those_of_the_dispatcher(self):
        with mock.patch.object(shortcuts, "_has_function_mode", lambda: True):
            recording.trace(use_all_methods, self.w)
            want, dispatched = self.count_dispatches(use_all_methods)
        for _ in range(2):  # the first call learns
            got, count = self.count_dispatches(use_all_methods)
            self.assertEqual(got.text, want.text)
            self.assert_like_local(use_all_methods)
        self.assertLess(count, dispatched / 2)

    def test_merged_weights_take_the_shortcuts(self):
        def use_merged(w):
            with recorder.building_weights(), torch.inference_mode():
                merged = w.to(torch.float32, copy=True)
                merged += 0.5 * w.flatten().reshape(8, 8).transpose(0, 1)
            return noise(2, 8) @ merged

        with mock.patch.object(shortcuts, "_has_function_mode", lambda: True):
            recording.trace(use_merged, self.w)
            want, dispatched = self.count_dispatches(use_merged)
        for _ in range(2):  # the first call learns
            got, count = self.count_dispatches(use_merged)
            self.assertEqual(got.text, want.text)
        self.assertLessEqual(count, dispatched - 4)

    def test_numpy_scalar_is_not_taken_for_an_equal_integer(self):
        def multiply(w):
            counts = (w * 100).to(torch.int32)
            return (
                counts * 2,
                counts * numpy.float64(2),
                (w * 0).view(torch.int32),
                (w * numpy.float64(-0.0)).view(torch.int32),
            )

        for _ in range(3):  # the first calls learn
            got = self.call(multiply, self.w)
            self.assertEqual([t.dtype for t in got[:2]], [torch.int32, torch.float32])
            self.assertFalse(torch.equal(*got[2:]))

    def test_another_mode_sees_every_operation(self):
        class Subtracting(TorchDispatchMode):
            def __torch_dispatch__(self, op, types, args=(), kwargs=None):
                return (torch.ops.aten.sub.Tensor if op is torch.ops.aten.add.Tensor else op)(*args, **(kwargs or {}))

        def add_twice(w):
            y = w + w
            with Subtracting():
                return y + w

        for _ in range(2):
            self.assertEqual(
                operations(recording.trace(add_twice, self.w)), ["add.Tensor", "sub.Tensor", "clone.default"]
            )

    def test_no_collection_visits_the_recorded_values(self):
        def long_chain(w):
            for _ in range(2000):
                w = w + w
            return w * noise(8)

        collections = []
        gc.collect()
        gc.callbacks.append(lambda *_: collections.append(recording.is_recording()))
        self.addCleanup(gc.callbacks.pop)
        self.call(long_chain, self.w)
        self.assertNotIn(True, collections)
        self.assertTrue(gc.isenabled())

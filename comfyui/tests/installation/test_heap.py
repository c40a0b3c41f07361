# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""What a garbage collection visits after the pack was imported."""

import gc
import importlib
import unittest
import weakref

import torch


class Heap(unittest.TestCase):
    def setUp(self) -> None:
        importlib.import_module("comfyui")

    def test_modules_are_not_visited(self) -> None:
        self.assertFalse(any(visited is torch.nn.Module for visited in gc.get_objects()))

    def test_a_model_in_a_cycle_is_collected(self) -> None:
        model = torch.nn.Linear(2, 2)
        vars(model)["cycle"] = model
        reference = weakref.ref(model)
        del model
        gc.collect()
        self.assertIsNone(reference())

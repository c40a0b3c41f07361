# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The samples by which a child notices that a node has written into a model's weights."""

import types
import unittest
from unittest import mock

import torch

from comfyui.node_outputs.outputs import model_changes
from comfyui.workers.child.fresh_models import WeightSamples


class Writes(unittest.TestCase):
    def setUp(self):
        self.enterContext(mock.patch.object(model_changes, "is_watched", lambda _: True))
        self.model = torch.nn.Linear(2, 2).requires_grad_(False)
        self.original = self.model.weight.clone()
        backup = {"weight": types.SimpleNamespace(weight=self.original)}
        self.samples = WeightSamples([types.SimpleNamespace(model=self.model, backup=backup)])

    def list_changes(self):
        return [self.samples.have_changed(includes_patched) for includes_patched in (False, True)]

    def test_no_write_is_no_change(self):
        self.assertEqual(self.list_changes(), [False, False])

    def test_a_patched_weight_counts_only_if_loading_cannot_have_changed_it(self):
        self.model.weight *= 2
        self.assertEqual(self.list_changes(), [False, True])

    def test_the_backup_of_a_patched_weight_always_counts(self):
        self.original *= 2
        self.assertEqual(self.list_changes(), [True, True])

    def test_an_unpatched_weight_always_counts(self):
        self.model.bias += 1
        self.assertEqual(self.list_changes(), [True, True])

    def test_a_write_into_any_one_of_many_weights_counts(self):
        model = torch.nn.ParameterList(torch.zeros(1) for _ in range(600)).requires_grad_(False)
        for weight in list(model)[:4]:
            samples = WeightSamples([types.SimpleNamespace(model=model, backup={})])
            weight += 1
            self.assertTrue(samples.have_changed(includes_patched=False))

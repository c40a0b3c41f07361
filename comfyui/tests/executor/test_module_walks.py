# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The fast walks over a model give the results of PyTorch's own."""

import unittest

import torch

from comfyui.node_outputs.calls import model_state


class Walks(unittest.TestCase):
    def test_shared_and_missing_parts_are_listed_as_in_pytorch(self):
        shared = torch.nn.BatchNorm1d(2)
        tied = torch.nn.Linear(2, 2, bias=False)
        inner = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Sequential(shared), tied)
        tied.weight = inner[0].weight
        root = torch.nn.ModuleDict({"inner": inner, "missing": None, "shared": shared, "last": torch.nn.Identity()})
        root.register_buffer("sigmas", torch.ones(1))

        modules = model_state.name_modules(root)

        self.assertEqual(modules, list(root.named_modules()))
        for kind, expected in (("_parameters", root.named_parameters()), ("_buffers", root.named_buffers())):
            found = model_state.name_tensors(modules, kind).items()
            self.assertEqual([(name, id(each)) for name, each in found], [(name, id(each)) for name, each in expected])

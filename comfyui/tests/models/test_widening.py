# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The conversion of a merged weight to float32."""

import json

import torch
import torch.nn.functional as F

from comfyui.split_model import recording
from models.test_recorder import Case, noise, operations


def merge(w, dtype):
    return torch.nn.Parameter((w.to(torch.float32, copy=True) * -0.3).to(dtype), requires_grad=False)


def encode(weight):
    return F.linear(F.linear(noise(2, 8), weight.to(dtype=torch.float32)), weight.to(dtype=torch.float32))


class Widening(Case):
    def test_a_merged_weight_is_read_in_its_own_dtype(self):
        for dtype in (torch.float16, torch.bfloat16):
            with self.subTest(dtype), torch.inference_mode():
                merged = merge(recording.redeclare(self.w, dtype), dtype)
                self.assertTrue(torch.equal(self.call(encode, merged), encode(merge(self.real.to(dtype), dtype))))
                graph = self.backend.graphs[-1]
                self.assertEqual(operations(graph)[-4:], ["mul.Tensor", "linear.default"] * 2)
                self.assertEqual([shape for _, shape, *_ in json.loads(graph.text)["inputs"]], [[1], [2, 8]])

    def test_a_plain_weight_is_only_converted(self):
        plain = torch.nn.Parameter(recording.redeclare(self.w, torch.float16), requires_grad=False)
        self.assertEqual(operations(recording.trace(encode, plain)), ["_to_copy.default", "linear.default"] * 2)

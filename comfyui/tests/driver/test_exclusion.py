# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Tests the readers of a spec's excludes with names of the form NODE/DEVICE."""

from __future__ import annotations

import unittest

import torch

from comfyui.cluster.endpoint import faults
from comfyui.errors import ClusterError
from comfyui.split_model.recording import dtypes

DEN = {
    "name": "den",
    "devices": [
        {"name": "cuda:0", "kind": "cuda", "memory": 1 << 33, "free": 0, "emulated_dtypes": ["bf16"]},
        {"name": "cuda:1", "kind": "cuda", "memory": 1 << 33, "free": 1 << 33},
    ],
}


class ExcludedGpus(unittest.TestCase):
    def test_an_excluded_gpu_does_not_choose_the_dtype(self):
        self.assertEqual(dtypes.find_gpus([DEN], {"excludes": ["den/cuda:0"]}), [{torch.float16, torch.bfloat16}])

    def test_a_lack_of_ram_names_the_gpu(self):
        details = {
            "feasible": False,
            "fault": {"stage": "ram", "node": "den", "device": "cuda:1", "cause": "too little"},
        }
        fault = faults.describe_fault(ClusterError("it fits nowhere", "conflict", details))
        self.assertEqual(fault.stage, faults.RAM)
        self.assertEqual(fault.summary, "den has too little RAM to run the model on cuda:1 too")

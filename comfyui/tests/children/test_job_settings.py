# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A worker gives each job its own settings of PyTorch, and keeps its cache wherever that is possible."""

import unittest

import torch

from comfyui.node_outputs.outputs import torch_settings
from comfyui.workers.child.job_settings import JobSettings

UNOBSERVED_JOB = {"adoptable": None, "torch_settings": {}}


def make_job(**changes):
    return {"adoptable": [], "torch_settings": {**torch_settings.read(), **changes}}


class Jobs(unittest.TestCase):
    def setUp(self):
        self.initial = torch_settings.read()
        self.addCleanup(torch_settings.write, self.initial)

    def test_a_later_job_gets_the_initial_values_and_no_cached_outputs(self):
        settings = JobSettings()
        for name, value in (
            ("allow_fp16_accumulation", "True"),
            ("default_dtype", "torch.float64"),
            ("float32_matmul_precision", "high"),
            ("cudnn.allow_tf32", "False"),
        ):
            for job, expected in ((make_job(**{name: value}), value), (UNOBSERVED_JOB, self.initial[name])):
                self.assertTrue(settings.is_cache_stale(job))
                settings.apply(job)
                self.assertEqual((torch_settings.read()[name], settings.is_cache_stale(job)), (expected, False))

    def test_a_loader_that_has_chosen_a_value_stays_cached(self):
        settings = JobSettings()
        before = make_job()
        torch.backends.cuda.matmul.allow_fp16_accumulation = True
        for job in (UNOBSERVED_JOB, before, make_job()):
            self.assertFalse(settings.is_cache_stale(job))

    def test_an_unknown_name_or_value_changes_nothing(self):
        torch_settings.write({"default_dtype": ["torch.int8"], "float32_matmul_precision": "mixed", "other": "True"})
        self.assertEqual(torch_settings.read(), self.initial)

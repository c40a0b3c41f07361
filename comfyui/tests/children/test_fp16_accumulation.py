# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A worker gives each job its own fp16 accumulation, and keeps its cache wherever that is possible."""

import unittest

from comfyui.node_outputs.outputs.replaced_code import has_fp16_accumulation, set_fp16_accumulation
from comfyui.workers.child.fp16_accumulation import Fp16Accumulation

UNOBSERVED_JOB = {"adoptable": None, "has_fp16_accumulation": False}


def make_output_job(is_on):
    return {"adoptable": [], "has_fp16_accumulation": is_on}


class Jobs(unittest.TestCase):
    def setUp(self):
        self.addCleanup(set_fp16_accumulation, has_fp16_accumulation())

    def test_a_later_job_gets_the_initial_value_and_no_cached_outputs(self):
        for initial in (False, True):
            set_fp16_accumulation(initial)
            accumulation = Fp16Accumulation()
            for job, expected in ((make_output_job(not initial), not initial), (UNOBSERVED_JOB, initial)):
                self.assertTrue(accumulation.is_cache_stale(job))
                accumulation.apply(job)
                self.assertEqual((has_fp16_accumulation(), accumulation.is_cache_stale(job)), (expected, False))

    def test_a_loader_that_has_chosen_the_value_stays_cached(self):
        set_fp16_accumulation(False)
        accumulation = Fp16Accumulation()
        set_fp16_accumulation(True)
        for job in (UNOBSERVED_JOB, make_output_job(False), make_output_job(True)):
            self.assertFalse(accumulation.is_cache_stale(job))

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""What the stored proofs and refusals of a guest's version of ComfyUI allow after a restart."""

import os
import tempfile
import unittest
from unittest import mock

from comfyui.checks import state as checks_state
from comfyui.checks import store
from comfyui.prompts import graph
from comfyui.scheduler.workers.job import Purpose
from comfyui.workers.planning import version_keys
from comfyui.workers.planning.functions import Executed
from comfyui.workers.processes import guest_versions, repeats

SOURCES = {"comfyui": "own", "version": "0.50.0"}, {"comfyui": "other", "version": "0.49.0"}
KEY = "workflow numbers"
REFUSAL = "sample_euler in sampling.py differs in its ComfyUI (0.49.0)"


def execute(*lines):
    return {"sampler": [Executed("sampling.py", "sample_euler", "digest", list(lines))]}


def restart():
    checks_state.stores = store.Stores()
    return guest_versions.GuestVersions(mock.Mock(), store.StoredProofs())


class StoredProofs(unittest.TestCase):
    def setUp(self):
        folder = self.enterContext(tempfile.TemporaryDirectory())
        self.enterContext(mock.patch.dict(os.environ, DISTORCH_TEST_USER=folder))
        self.enterContext(mock.patch.object(version_keys, "make_key", return_value=KEY))
        self.enterContext(mock.patch.object(version_keys, "digest_numbers", return_value={}))
        self.enterContext(mock.patch.object(repeats, "find_difference", return_value=""))
        self.enterContext(mock.patch.object(guest_versions, "log"))
        self.job = mock.Mock(spec_set=["gpu", "has_equal_gpu", "own_plan", "plan", "purpose"])
        self.job.configure_mock(has_equal_gpu=False, purpose=mock.Mock(spec=Purpose))
        self.job.plan.configure_mock(version_key=KEY, missing_files=())
        self.job.own_plan.samplers = {"sampler"}

    def repeat(self, *lines):
        """Returns the summary of a repeat's failure, or ""."""
        failure = restart().judge(self.job, mock.Mock(), execute(*lines), *SOURCES)
        return failure["summary"] if failure else ""

    def refuse_after_sampling(self):
        self.assertEqual(self.repeat(1, 2), "")
        versions = restart()
        self.assertTrue(versions.admits(self.job, *SOURCES))
        self.assertIn(REFUSAL, versions.find_unproven(self.job, execute(1, 2, 3), *SOURCES)["summary"])
        versions.revoke(self.job, *SOURCES)

    def test_a_proof_without_lines_is_repeated(self):
        for suffix in ("", " within rounding"):
            store.StoredProofs().add(graph.digest(["own", "other"]) + suffix, "workflow")
        self.assertFalse(restart().admits(self.job, *SOURCES))
        self.assertEqual(self.repeat(1), "")
        self.assertTrue(restart().admits(self.job, *SOURCES))

    def test_an_unequal_gpu_gets_no_second_job_until_a_repeat_covers_its_samplers_lines(self):
        self.refuse_after_sampling()
        self.assertIn(REFUSAL, self.repeat(1, 2))
        self.assertFalse(restart().admits(self.job, *SOURCES))
        self.assertEqual(self.repeat(1, 3), "")
        self.assertTrue(restart().admits(self.job, *SOURCES))

    def test_an_equal_gpu_serves_again_after_any_repeat(self):
        self.job.has_equal_gpu = True
        self.refuse_after_sampling()
        self.assertEqual(self.repeat(1, 2), "")
        self.assertTrue(restart().admits(self.job, *SOURCES))

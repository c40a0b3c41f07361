# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The driver's reading of the cluster's GPUs."""

import os
import unittest
from unittest import mock

from comfyui.errors import ClusterError
from comfyui.scheduler.gpus import Household
from comfyui.workers.hardware import gpus, survey


def make_nodes(**kinds):
    return {"nodes": [{"name": name, "devices": [{"name": kind, "kind": kind}]} for name, kind in kinds.items()]}


class Nodes(unittest.TestCase):
    def setUp(self):
        self.enterContext(mock.patch.dict(os.environ, DISTORCH_LOCAL_NODES="den"))

    def test_one_failed_request_loses_no_gpu(self):
        answer = make_nodes(attic="cuda")
        error = ClusterError("timeout")
        reader = survey.Survey()
        counts = []
        with mock.patch.object(gpus, "read_nodes", side_effect=[answer, error, answer, error, error]):
            for reading in range(5):
                reader.read_nodes(reading * survey.NODES_SECONDS)
                reader.update_gpus({}, gpus.Usage())
                counts.append(len(reader.gpus))
        self.assertEqual(counts, [1, 1, 1, 1, 0])

    def test_other_pcs_are_neither_this_one_nor_without_a_gpu(self):
        household = Household(gpus.list_gpus(make_nodes(den="cuda", attic="cuda", nas="cpu"), {}, gpus.Usage()))
        self.assertEqual((household.others, household.find("attic").excludes), (("attic",), ("den", "nas")))

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The driver's reading of the cluster's GPUs and replicas."""

import os
import types
import unittest
from unittest import mock

from comfyui.errors import ClusterError
from comfyui.forwards import replicas
from comfyui.forwards.replicas import Replica
from comfyui.lookahead.core.gpus import Household
from comfyui.lookahead.core.placement.workflows import Demand
from comfyui.lookahead.driver.hardware import gpus, survey


def make_replicas(*names, loading=""):
    return [Replica(tuple(name.split("+")), "class", 1.0, name != loading) for name in names]


def make_nodes(**kinds):
    return {"nodes": [{"name": name, "devices": [{"name": kind, "kind": kind}]} for name, kind in kinds.items()]}


class Replicas(unittest.TestCase):
    def test_gpu_needs_a_ready_replica_of_every_model(self):
        names = ("den", "attic", "shed", "loft")
        candidates = survey.combine([make_replicas(*names), make_replicas(*names[:3], loading="shed")], set(names))
        self.assertEqual(list(candidates.seconds), ["attic"])
        self.assertEqual((candidates.replica_count, candidates.spare_count), (2, 3))
        self.assertTrue(candidates.has_idle)
        shared = survey.combine([make_replicas("den+attic")], {"den", "attic"})
        self.assertEqual((shared.has_idle, shared.spare_count), (False, 1))

    def test_other_numerics_class_is_named(self):
        classes = {"den": "a", "attic": "b", "shed": "a"}
        listed = [Replica((name,), numerics, 1.0, True) for name, numerics in classes.items()]
        self.assertEqual(survey.combine([listed], set()).other_classes, {"attic": "b"})

    def list_loaded(self, *workflows):
        """Each workflow has a model, its dtype and an encoder. Only t5 is evicted."""
        demands = {}
        for model, dtype, encoder in workflows:
            models = [types.SimpleNamespace(part=model, wanted={"dtype": dtype})]
            demands[model, dtype] = Demand(models, [types.SimpleNamespace(part=encoder, wanted={})], 1, 0, False)

        def list_replicas(target, refresh=False):
            return [] if target.part == "t5" else make_replicas("den")

        self.enterContext(mock.patch.dict(os.environ, DISTORCH_LOCAL_NODES="none"))
        self.enterContext(mock.patch.object(replicas, "list_replicas", list_replicas))
        self.enterContext(mock.patch.object(gpus, "read_nodes", return_value=make_nodes(den="cuda", attic="cuda")))
        reader = survey.Survey()
        reader.read_nodes(0.0)
        reader.update_gpus({}, gpus.Usage())
        return [candidates.is_loaded for candidates in reader.read_replicas(0.0, demands).values()]

    def test_workflow_with_an_evicted_part_is_not_loaded(self):
        self.assertEqual(self.list_loaded(("flux", "f32", "clip"), ("wan", "f32", "t5")), [True, False])

    def test_workflows_that_replace_each_other_are_not_loaded(self):
        loaded = self.list_loaded(("flux", "f32", "clip"), ("flux", "bf16", "clip"), ("wan", "f32", "clip"))
        self.assertEqual(loaded, [False, False, True])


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

    def test_pc_without_gpu_is_not_usable_beside_a_gpu(self):
        cpu, *accelerators = ({"name": name, "kind": name[:4]} for name in ("cpu", "cuda:0", "cuda:1"))
        listed = [{"name": "den", "devices": [*accelerators, cpu]}, {"name": "nas", "devices": [cpu]}]
        self.assertEqual(survey.find_usable(listed), {"den/cuda:0", "den/cuda:1"})
        self.assertEqual(survey.find_usable([{**listed[0], "condition": "paused"}, *listed[1:]]), set())

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A GPU that ComfyUI and an agent share. The GPU is simulated."""

from __future__ import annotations

import os
from types import SimpleNamespace
from unittest import mock

import case
import torch
from comfy import model_management

from comfyui.cluster import cluster, sharing
from comfyui.comfy_internals.host import state as host_state
from comfyui.errors import ClusterError

GPU = torch.device("cuda", 0)
GB = 10**9
VAE = SimpleNamespace(load_device=GPU, model_size=lambda: GB, loaded_size=lambda: 0)


class Shared(case.Connected):
    def setUp(self):
        super().setUp()
        self.target = self.load("tiny").remote.target
        self.devices, self.sent, self.lendable, self.uuid = [{"name": "cuda:0"}, {"name": "cpu"}], [], 24 * GB, None
        client = self.cluster.client()
        for patch in (
            mock.patch.multiple(client, get=self.list_nodes, send=self.lend),
            mock.patch.object(torch.cuda, "get_device_properties", lambda _: SimpleNamespace(uuid=self.uuid)),
            mock.patch.multiple(model_management, load_models_gpu=model_management.load_models_gpu, loads=[]),
        ):
            patch.start()
            self.addCleanup(patch.stop)
        self.addCleanup(host_state.borrower.disable)

    def list_nodes(self, *_):
        nodes = (("a", "127.0.0.1:7800"), ("b", "192.0.2.1:7800"))
        return {"nodes": [{"name": name, "address": address, "devices": self.devices} for name, address in nodes]}

    def lend(self, method, path, body, timeout):
        if body.get("bytes", 0) > self.lendable:
            raise ClusterError("it can lend less", "busy")
        self.sent.append(body)

    def borrowed_by(self, working_bytes, model=VAE):
        self.sent.clear()
        model_management.load_models_gpu([model], memory_required=working_bytes)
        self.assertEqual(model_management.loads.pop(), ([model], working_bytes))
        return [body["bytes"] for body in self.sent]

    def test_borrows_what_comfyui_estimates(self):
        share = sharing.Sharing(self.target, GPU)
        for _ in range(2):
            share.before()
            self.assertEqual(self.sent[-1], {"node": "a", "device": "cuda:0", "restore": True})
            self.assertEqual(self.borrowed_by(5 * GB), [], "a preview during the sampling")
            share.after()
            self.assertEqual(self.sent, [], "the next node may be another sampler")
            self.assertEqual(self.borrowed_by(14 * GB), [15 * GB + model_management.RESERVED])
        self.assertEqual(len(model_management.freed), 2)
        self.assertEqual(self.borrowed_by(1e20), [24 * GB])
        self.assertEqual(self.borrowed_by(0), [])
        self.assertEqual(self.borrowed_by(GB, SimpleNamespace(load_device=torch.device("cpu"))), [])
        with mock.patch.object(model_management, "free_bytes", 10 * GB):
            self.assertEqual(self.borrowed_by(5 * GB), [])

    def test_a_sampling_on_another_pc_does_not_end_the_borrowing(self):
        sharing.Sharing(self.target, GPU).after()
        with mock.patch.object(self.cluster, "deployment", return_value={"plan": [{"node": "b", "device": "cuda:0"}]}):
            elsewhere = sharing.Sharing(cluster.Target(self.cluster, "there"), GPU)
        elsewhere.before()
        elsewhere.after()
        self.assertEqual(self.borrowed_by(14 * GB), [15 * GB + model_management.RESERVED])

    def test_a_part_does_not_unload_the_model_that_is_being_sampled(self):
        local = SimpleNamespace(model=SimpleNamespace(current_patcher=None))
        with mock.patch.multiple(model_management, get_torch_device=lambda: GPU, loaded_models=lambda: [None, local]):
            for current_patcher, unloads in ((local, 0), (None, 1)):
                local.model.current_patcher = current_patcher
                with sharing.yielding_gpu(self.target):
                    self.assertEqual((len(model_management.freed), len(self.sent)), (unloads, unloads))

    def test_comfyui_keeps_weights_in_memory_that_no_plan_uses(self):
        encoder = SimpleNamespace(load_device=GPU, loaded_size=lambda: 8 * GB)
        ready = {"plan": [{"node": "a", "device": "cuda:0"}]}

        def freed_for(spare_bytes, deployment):
            self.devices[0]["free"] = spare_bytes
            with (
                mock.patch.multiple(model_management, loaded_models=lambda: [None, encoder], freed=[], free_bytes=GB),
                mock.patch.object(self.cluster, "deployment", return_value=deployment),
            ):
                sharing.Sharing(cluster.Target(self.cluster, "there"), GPU).before()
                return [required for required, _ in model_management.freed]

        self.assertEqual(freed_for(9 * GB, ready), [])
        self.assertEqual(self.sent, [{"node": "a", "device": "cuda:0", "restore": True}])
        self.assertEqual(freed_for(5 * GB, ready), [4 * GB], "3 GB more than is free")
        self.assertEqual(freed_for(0, ready), [sharing.ALL])
        self.assertEqual(freed_for(9 * GB, {**ready, "state": "evicted"}), [sharing.ALL])
        with mock.patch.object(self.cluster.client(), "send", side_effect=[ClusterError("the memory is in use"), None]):
            self.assertEqual(freed_for(9 * GB, ready), [sharing.ALL])

    def test_takes_less_if_the_agent_has_less(self):
        sharing.Sharing(self.target, GPU).after()
        self.lendable = 9 * GB
        (borrowed,) = self.borrowed_by(17 * GB)
        self.assertTrue(7 * GB < borrowed <= 9 * GB, borrowed)
        self.lendable = 0
        with self.assertLogs("distorch", "WARNING"):
            self.assertEqual(self.borrowed_by(17 * GB), [])

    def test_an_unreachable_cluster_is_asked_once(self):
        sharing.Sharing(self.target, GPU).after()
        with mock.patch.object(self.cluster.client(), "send", side_effect=ClusterError("no answer")) as send:
            with self.assertLogs("distorch", "WARNING"):
                self.assertEqual(self.borrowed_by(GB) + self.borrowed_by(GB), [])
            self.assertEqual(send.call_count, 1)

    def test_matches_by_uuid(self):
        for own, listed, want in (
            ("2b", ["GPU-1A", "GPU-2B"], ["cuda:1"]),
            ("3c", ["GPU-1A", "GPU-2B"], []),
            ("00", ["00", "00"], ["cuda:0"]),  # a driver that gives all GPUs one UUID
            ("2b", [None, None], ["cuda:0"]),
            ("2b", ["cuda:0", "cuda:1"], ["cuda:0"]),  # an agent's PyTorch without UUIDs
            (None, ["GPU-1A", "GPU-2B"], ["cuda:0"]),
        ):
            self.uuid, self.devices = own, [{"name": f"cuda:{i}", "uuid": u} for i, u in enumerate(listed)]
            self.assertEqual(sharing.Sharing(self.target, GPU).shared, [("a", name) for name in want], (own, listed))

    def test_only_local_and_planned_devices(self):
        with mock.patch.dict(os.environ, DISTORCH_LOCAL_NODES="none"):
            self.assertEqual(sharing.Sharing(self.target, GPU).shared, [])
        for device in (torch.device("cuda", 1), torch.device("cpu")):
            self.assertEqual(sharing.Sharing(self.target, device).shared, [])
        for device, lost, want in (
            ("cpu", "", []),
            ("cuda:0", "", [("a", "cuda:0")]),
            ("cpu", "full", [("a", "cuda:0")]),
        ):
            self.devices[0]["lost"] = lost
            with mock.patch.object(
                self.cluster, "deployment", return_value={"plan": [{"node": "a", "device": device}]}
            ):
                self.assertEqual(sharing.Sharing(cluster.Target(self.cluster, "there"), GPU).shared, want)

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""ComfyUI's GPU and RAM have one owner at a time. The memory of the GPU and of the agent is simulated."""

import gc
import os
import threading
import types
import unittest
import weakref
from unittest import mock

import case
import torch
from comfy import model_management, model_patcher

from comfyui.cluster.endpoint import machine
from comfyui.cluster.endpoint import state as endpoint_state
from comfyui.comfy_internals.host import borrowing
from comfyui.comfy_internals.host import state as host_state
from comfyui.errors import ClusterError
from comfyui.executor import handover
from comfyui.scheduler.actions import Placement
from comfyui.workers.hardware import claims

GPU = torch.device("cuda", 0)
MIB = 1 << 20
GPU_BYTES = 900 * MIB
AGENT_BYTES = 428 * MIB
MODEL_BYTES = 630 * MIB
HERE = None
ELSEWHERE = Placement("attic", ("den",), frozenset())
TOGETHER = Placement("", (), frozenset())
LOADER = types.SimpleNamespace(RETURN_TYPES=("MODEL",))
SAMPLER = types.SimpleNamespace(RETURN_TYPES=("LATENT",))
WRAPPER = types.SimpleNamespace(RETURN_TYPES=("LATENT",), RELATIVE_PYTHON_MODULE="custom_nodes.wrapper")
FREE = ("/v1/free", {"devices": ["den/cuda:0"], "free_memory": True})


def make_model(size=MODEL_BYTES, device=GPU):
    """Returns a MODEL that has a reference cycle, as ComfyUI's have."""
    module = torch.nn.Identity()
    module.device = device
    patcher = model_patcher.ModelPatcher(module, device, torch.device("cpu"), size=size)
    patcher.model.current_patcher = patcher
    return patcher


class Case(unittest.TestCase):
    def setUp(self):
        self.agent_bytes = 0
        self.open_runs = 0  # The coordinator skips a model for so many requests.
        self.requests = []
        self.free_at_load = []
        self.placement = HERE
        self.client = types.SimpleNamespace(get=self.list_nodes, send=self.send)
        self.cache = types.SimpleNamespace(cache={}, cache_key_set=types.SimpleNamespace(keys={}))
        cluster = types.SimpleNamespace(client=lambda: self.client)
        for patch in (
            mock.patch.dict(os.environ, DISTORCH_LOCAL_NODES="den"),
            mock.patch.multiple(endpoint_state, cluster=cluster, machine=machine.Machine(), create=True),
            mock.patch.object(host_state, "borrower", borrowing.Borrower(), create=True),
            mock.patch.multiple(claims, RETRY_SECONDS=0, VACATE_SECONDS=case.HANG_SECONDS),
            mock.patch.object(torch.cuda, "get_device_properties", lambda _: types.SimpleNamespace(uuid="")),
            mock.patch.multiple(model_management, get_torch_device=lambda: GPU, load_models_gpu=self.record_load),
        ):
            self.enterContext(patch)
        self.handover = handover.Handover(lambda: self.placement)

    def list_nodes(self, path, timeout):
        self.requests.append((path, None))
        devices = [{"name": "cuda:0", "memory": GPU_BYTES, "free": GPU_BYTES - self.agent_bytes}, {"name": "cpu"}]
        return {"nodes": [{"name": name, "devices": devices} for name in ("attic", "den")]}

    def send(self, method, path, body, timeout):
        self.requests.append((path, body))
        self.open_runs -= 1
        if (path, body) == FREE and self.open_runs < 0:
            self.agent_bytes = 0

    def record_load(self, models, memory_required=0):
        self.free_at_load.append(GPU_BYTES - self.agent_bytes)

    def begin(self, placement, class_type="UNETLoader", keys=()):
        self.requests.clear()
        self.placement = placement
        self.cache.cache_key_set.keys = {key: key for key in keys}
        executor = types.SimpleNamespace(caches=types.SimpleNamespace(outputs=self.cache))
        self.handover.end_prompt()
        self.handover.begin_prompt({"1": {"class_type": class_type, "inputs": {}}}, executor)

    def share(self, keys=()):
        """Runs a shared prompt, after which the agent holds a part of the GPU and lends it."""
        self.begin(TOGETHER, keys=keys)
        self.handover.begin_node(SAMPLER)
        self.agent_bytes = AGENT_BYTES
        lenders = borrowing.Lenders(GPU, [("den", "cuda:0")], lambda body: self.requests.append(("/v1/lend", None)))
        host_state.borrower.enable(lenders)

    def load(self, model=None):
        """Runs a node that loads a model, and returns the GPU memory that ComfyUI finds."""
        self.handover.begin_node(SAMPLER)
        model_management.load_models_gpu([model or make_model()], memory_required=MIB)
        return self.free_at_load.pop()


class ToComfyUI(Case):
    def test_a_local_prompt_finds_the_whole_gpu(self):
        self.share()
        self.begin(HERE)
        self.assertEqual(self.load(), GPU_BYTES)
        self.assertEqual([request for request in self.requests if request[0] != "/v1/nodes"], [FREE])

    def test_an_ordinary_prompt_sends_nothing(self):
        for _ in range(2):
            self.begin(HERE)
            self.handover.begin_node(LOADER)
            self.load()
            self.assertEqual(self.requests, [])
            self.share()
            self.begin(HERE)
            self.load()

    def test_the_agent_leaves_before_a_node_fills_memory_by_itself(self):
        for instance, expected in ((SAMPLER, AGENT_BYTES), (LOADER, 0), (WRAPPER, 0)):
            self.share()
            self.begin(HERE)
            self.handover.begin_node(instance)
            self.assertEqual(self.agent_bytes, expected, instance)

    def test_a_prompt_on_another_gpu_takes_it_only_for_a_model_of_comfyui(self):
        self.share()
        self.begin(ELSEWHERE)
        self.handover.begin_node(LOADER)
        self.load(make_model(size=1))
        self.load(make_model(device=torch.device("cpu")))
        self.assertNotIn(FREE, self.requests)
        self.assertEqual(self.load(), GPU_BYTES)

    def test_a_part_of_a_shared_prompt_borrows(self):
        self.share()
        self.load()
        self.assertEqual(self.requests, [("/v1/lend", None)])

    def test_distorchs_loaders_keep_the_agents_models(self):
        self.share()
        self.begin(HERE, "DistorchLoadDiffusionModel")
        self.handover.begin_node(LOADER)
        self.load()
        self.assertEqual(self.requests, [("/v1/lend", None)])
        self.begin(HERE)
        self.assertEqual(self.load(), GPU_BYTES)

    def test_a_fallback_waits_for_the_end_of_its_run(self):
        self.share()
        self.open_runs = 2
        self.placement = HERE
        self.assertEqual(self.load(), GPU_BYTES)

    def test_a_hanging_node_delays_only_one_prompt_and_unloads_no_later_one(self):
        self.share()
        may_answer = threading.Event()
        self.client.get = lambda *args: may_answer.wait(case.HANG_SECONDS) and self.list_nodes(*args)
        self.begin(HERE)
        with mock.patch.object(claims, "VACATE_SECONDS", 0):
            self.load()
        with mock.patch.object(threading.Thread, "join") as join:
            self.load()
            self.begin(HERE)
            self.load()
        join.assert_not_called()
        self.share()
        may_answer.set()
        case.join_threads("distorch-handover")
        self.assertEqual(self.agent_bytes, AGENT_BYTES)

    def test_a_failed_request_is_repeated_by_a_few_prompts(self):
        self.share()
        self.client.send = mock.Mock(side_effect=ClusterError("no answer"))
        with self.assertLogs("distorch", "WARNING") as logs:
            for _ in range(handover.MAX_ATTEMPTS + 2):
                self.begin(HERE)
                self.load()
                self.load()
                case.join_threads("distorch-handover")
        self.assertEqual(self.client.send.call_count, handover.MAX_ATTEMPTS)
        self.assertIn("Unload Models", logs.output[0])


class ToAgent(Case):
    def setUp(self):
        super().setUp()
        gc.disable()
        self.addCleanup(gc.enable)

    def store(self, key, wrap=lambda model: model, size=MODEL_BYTES):
        model = make_model(size)
        self.cache.cache[key] = types.SimpleNamespace(outputs=[[wrap(model)]])
        return weakref.ref(model)

    def test_only_comfyuis_unused_models_leave(self):
        models = {
            "model": self.store("model"),
            "clip": self.store("clip", lambda model: types.SimpleNamespace(patcher=model)),
            "pipe": self.store("pipe", lambda model: {"models": (1, model)}),
            "control": self.store(
                "control", lambda model: [[0, {"control": types.SimpleNamespace(control_model_wrapped=model)}]]
            ),
            "vae": self.store("vae"),
            "cluster": self.store("cluster", size=1),
            "image": self.store("image", lambda model: torch.zeros(1)),
        }
        self.begin(TOGETHER)
        self.assertEqual(len(self.cache.cache), len(models), "a cached prompt runs no node")
        self.share(keys=["vae"])
        self.assertEqual(set(self.cache.cache), {"vae", "cluster", "image"})
        self.assertEqual({key for key, model in models.items() if model()}, {"vae", "cluster"})

    def test_a_model_that_comfyui_has_dropped_is_collected(self):
        self.share()
        self.begin(ELSEWHERE)
        self.handover.begin_node(LOADER)
        model = self.store("model")
        self.cache.cache.clear()
        self.share()
        self.assertIsNone(model())

    def test_a_second_shared_prompt_does_nothing(self):
        self.store("vae")
        self.share(keys=["vae"])
        with mock.patch.object(gc, "collect") as collect:
            self.share(keys=["vae"])
        self.assertEqual((collect.called, self.requests, set(self.cache.cache)), (False, [], {"vae"}))

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The simulated GPUs of a real agent and of ComfyUI in `bench evening` charge a model equally."""

import copy
import os
import pathlib
import shutil
import tempfile
import unittest
import unittest.mock

import bench_evening_trace as tracing
import comfy.local_flux
import comfy.utils
import test_cluster
import torch
from models.test_recorder import Model, noise, remote_twin

from comfyui import wire
from comfyui.cluster import cluster as clusters
from comfyui.cluster.endpoint import state as endpoint_state
from comfyui.split_model import recording
from comfyui.split_model.forwards import runs
from comfyui.split_model.recording import deployment

DEMO = os.path.join(test_cluster.ROOT, "demo", "demo.safetensors")
WIDTH = 256
# With these rates, the FLOPs limit a model's large products, and the memory limits its small ones.
PROFILE = ["rtx3060", "mflops=100000", "memory_mbps=4000", "speed_percent=50"]


class Cluster(test_cluster.Cluster):
    names = ("a",)

    def start(self):
        self.pc = tracing.pc.PC(os.path.join(self.dir, "pc"))
        tracing.pc.create(self.pc, "linux", PROFILE)
        programs = self.pc.folder / "bin"
        variables = {
            "PATH": f"{programs}{os.pathsep}{os.environ['PATH']}",
            "DISTORCH_AGENT_TORCH_PYTHON": str(programs / "python"),
            "DISTORCH_AGENT_TORCH_EXCLUDE_KERNELS": "all",
        }
        with unittest.mock.patch.dict(os.environ, variables):
            super().start()

    def run(self, name, *args):
        return super().run(name, *args, *(["--device", "cpu off"] if name in self.names else []))

    def write_models(self):
        shutil.copy(DEMO, self.models)
        pathlib.Path(self.models, "six.safetensors").write_bytes(wire.pack(Model(WIDTH).state_dict()))


class EqualCharges(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.processes = Cluster()
        cls.addClassCleanup(cls.processes.close)
        os.environ["DISTORCH_CONNECTION"] = cls.processes.line
        cls.addClassCleanup(os.environ.pop, "DISTORCH_CONNECTION", None)

    def read_agent_seconds(self):
        return sum(float(file.read_text().split()[0]) for file in self.processes.pc.folder.glob("busy-0-*"))

    def assert_equal_charges(self, run_on_agent, run_in_comfyui):
        run_on_agent(0)  # The first call loads the model.
        before = self.read_agent_seconds()
        run_on_agent(1)
        agent_seconds = self.read_agent_seconds() - before
        comfyui_seconds = tracing.trace_call(run_in_comfyui).compute_seconds(self.processes.pc.settings(), 0)
        self.assertAlmostEqual(agent_seconds / comfyui_seconds, 1, delta=0.005)

    def test_a_hand_written_model(self):
        model = test_cluster.load()
        self.addCleanup(endpoint_state.cluster.client().close)
        local = comfy.local_flux.Transformer(
            {k: t.float().to("meta") for k, t in comfy.utils.load_torch_file(DEMO).items()}
        )
        context, extras = test_cluster.text("large red circle on blue")[0]
        inputs = [noise(1, 16, 32, 32), torch.ones(1), context, extras["pooled_output"], torch.ones(1)]
        self.assert_equal_charges(
            lambda seed: test_cluster.sample(model, noise(1, 16, 32, 32, seed=seed), steps=1),
            lambda: local(*inputs),
        )

    def test_a_recorded_model(self):
        cluster = clusters.Cluster()
        self.addCleanup(cluster.client().close)
        file = cluster.client().get("/v1/files/header?folder=diffusion_models&name=six.safetensors")
        local = Model(WIDTH)
        model = remote_twin(local, file["id"])
        backend = deployment.Deployment(clusters.Target(cluster, "six", file, {}), "diffusion")
        context = noise(1, 40, WIDTH)

        def run_on_agent(seed):
            run = runs.Run()
            self.addCleanup(runs.end, cluster, run)
            with backend.running(run):
                recording.call(backend, model, noise(1, 4, 32, 32, seed=seed), context)

        on_meta = copy.deepcopy(local).to("meta")
        self.assert_equal_charges(run_on_agent, lambda: on_meta(noise(1, 4, 32, 32), context))


class Traces(unittest.TestCase):
    def test_another_process_finds_the_trace_of_a_reloaded_model(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        layer = torch.nn.Linear(8, 4, device="meta")
        trace = tracing.trace_call(lambda: layer(torch.ones(3, 8)))
        tracing.TraceCache(pathlib.Path(folder.name)).add(tracing.describe_model(layer), trace)

        cache = tracing.TraceCache(pathlib.Path(folder.name))
        stored = cache.find(tracing.describe_model(torch.nn.Linear(8, 4, device="meta")))
        self.assertEqual(stored.works, [(2 * 3 * 8 * 4, 2 * (3 * 8 + 8 * 4 + 3 * 4))])
        self.assertEqual(stored.result.shape, (3, 4))
        self.assertIsNone(cache.find(tracing.describe_model(torch.nn.Linear(8, 5, device="meta"))))

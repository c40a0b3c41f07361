# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""workers/hardware/estimates.py with a real coordinator and two agents, whose processors have equal rates."""

import dataclasses
import os
import shutil
import unittest
from unittest import mock

import comfy.model_management
import prompts
import test_cluster
import torch
from real.processes import free_port

from comfyui import wire
from comfyui.cluster import client, connection
from comfyui.cluster.endpoint import machine
from comfyui.cluster.endpoint import state as endpoint_state
from comfyui.errors import ClusterError
from comfyui.scheduler import actions
from comfyui.scheduler.gpus import Household
from comfyui.scheduler.queued import Queued
from comfyui.scheduler.timing.estimates import TOGETHER, Subject
from comfyui.scheduler.timing.forecast import HERE
from comfyui.workers.hardware import estimates, gpus
from comfyui.workers.hardware.comfyui_gpus import Traits

LINK_RATE = DISK_RATE = 1e9  # The fixed rates of tests, in bytes per second.
ON_CPU = gpus.Usage()
RTX_4060 = Traits("cuda", "NVIDIA GeForce RTX 4060 Laptop GPU")


class TwoPCs(test_cluster.Cluster):
    """Only attic has the demo model. Only den, which runs ComfyUI, has a VAE and a model of no known family."""

    def start(self):
        self.address = f"127.0.0.1:{free_port()}"
        self.etcd = f"127.0.0.1:{free_port()}"
        self.data = os.path.join(self.dir, "coordinator")
        self.coordinate()
        for name in ("den", "attic"):
            os.mkdir(os.path.join(self.dir, name + "-models"))
        demo = os.path.join(test_cluster.ROOT, "demo", "demo.safetensors")
        shutil.copy(demo, os.path.join(self.dir, "attic-models", "remote.safetensors"))
        self.demo_bytes = os.path.getsize(demo)
        self.vae_bytes = self.write_file("ae.safetensors", 100)
        self.unknown_bytes = self.write_file("unknown.safetensors", 1000)
        for name in ("den", "attic"):
            token = os.path.join(self.dir, name + ".token")
            with open(token, "w") as file:
                file.write(self.tell("token", "create"))
            flags = {
                "--data-dir": os.path.join(self.dir, name),
                "--listen": f"127.0.0.1:{free_port()}",
                "--name": name,
                "--join-file": token,
                "--models": os.path.join(self.dir, name + "-models"),
                "--memory": "1GB",
            }
            with mock.patch.dict(os.environ, DISTORCH_TEST_RATES="fixed", DISTORCH_AGENT_ENGINE="native"):
                self.run(name, "agent", *(word for flag in flags.items() for word in flag))
        self.line = self.tell("token", "create", "--client", "tests").strip()

    def write_file(self, name, side):
        with open(os.path.join(self.dir, "den-models", name), "wb") as file:
            return file.write(wire.pack({"weight": torch.ones(side, side, dtype=torch.float16)}))


class Reading(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.cluster = TwoPCs()
        cls.addClassCleanup(cls.cluster.close)
        cls.client = client.Client(connection.parse(cls.cluster.line, "the test"))
        cls.addClassCleanup(cls.client.close)

    def setUp(self):
        self.patch(mock.patch.object(endpoint_state.cluster, "client", lambda: self.client))
        self.patch(mock.patch.object(endpoint_state, "machine", machine.Machine()))
        self.patch(mock.patch.dict(os.environ, {machine.VARIABLE: "den"}))
        self.household = Household(gpus.list_gpus(gpus.read_nodes({}), {}, ON_CPU))

    def patch(self, patcher):
        patcher.start()
        self.addCleanup(patcher.stop)

    def read(self, model="remote.safetensors", side=256, steps=4, forwards=1, usage=ON_CPU, **changes):
        prompt = prompts.unchanged(
            model=prompts.node("UNETLoader", unet_name=model, weight_dtype="default"),
            latent=prompts.node("VAEEncode", width=side, height=side),
            sampler=prompts.sampler(latent_image=["first" if changes else "latent", 0], steps=steps),
            **changes,
        )
        item = Queued("id", 0, prompt, prompts.plan_of(prompt), {})
        direct_gpus = frozenset(gpu.name for gpu in self.household.gpus if gpu.takes_direct_jobs)
        action = actions.ReadEstimates(Subject(item.plan.shape, forwards, ""), item, self.household, direct_gpus)
        return estimates.read(action, usage)

    def test_a_file_that_only_the_other_pc_has(self):
        by_place = self.read(forwards=2).by_place
        self.assertEqual(by_place.keys(), {HERE, "attic", TOGETHER})
        self.assertEqual({estimate.obstacle for estimate in by_place.values()}, {""})
        self.assertAlmostEqual(by_place[HERE].seconds / by_place["attic"].seconds, 1, delta=0.25)
        self.assertAlmostEqual(by_place[HERE].seconds / by_place[TOGETHER].seconds, 1.75, delta=0.3)
        self.assertEqual((by_place["attic"].members, by_place[TOGETHER].members), (("attic",), (HERE, "attic")))
        all_bytes = self.cluster.demo_bytes + self.cluster.vae_bytes
        self.assertAlmostEqual(by_place["attic"].load_seconds, all_bytes / DISK_RATE)
        self.check_copy(by_place["attic"], self.cluster.vae_bytes)
        self.assertGreaterEqual(by_place[TOGETHER].copy_seconds, self.cluster.demo_bytes / LINK_RATE)
        self.assertEqual(self.client.get("/v1/deployments")["deployments"], [])

    def check_copy(self, estimate, size):
        """The source may have to hash the file first."""
        self.assertGreaterEqual(estimate.copy_seconds, 0.99 * size / LINK_RATE)
        self.assertLessEqual(estimate.copy_seconds, 1.01 * (size / LINK_RATE + size / DISK_RATE))

    def test_times_follow_the_prompt(self):
        seconds = self.read().by_place[HERE].seconds
        self.assertAlmostEqual(self.read(steps=12).by_place[HERE].seconds, 3 * seconds)
        self.assertAlmostEqual(self.read(forwards=2).by_place[HERE].seconds, 2 * seconds)
        self.assertGreater(self.read(side=1024).by_place[HERE].seconds, 4 * seconds)

    def test_each_sampler_has_its_own_steps(self):
        first = {
            "small": prompts.node("VAEEncode", width=256, height=256),
            "draft": prompts.sampler(latent_image=["small", 0], steps=8),
            "first": prompts.node("VAEEncode", samples=["draft", 0], width=1024, height=1024),
        }
        stages = self.read(steps=8), self.read(side=1024, steps=2)
        expected = sum(stage.by_place[HERE].seconds for stage in stages)
        self.assertAlmostEqual(self.read(steps=2, **first).by_place[HERE].seconds / expected, 1, delta=0.05)

    def test_an_excluded_pc_takes_no_part(self):
        self.household = dataclasses.replace(self.household, excluded=("attic",))
        by_place = self.read(forwards=2).by_place
        self.assertEqual(by_place.keys(), {HERE, TOGETHER})
        self.assertGreater(by_place[TOGETHER].seconds, 0.8 * by_place[HERE].seconds)

    def test_a_model_of_no_known_family(self):
        self.assertEqual(self.read("unknown.safetensors").by_place.keys(), {HERE})  # The agents have no PyTorch.
        self.household = Household((dataclasses.replace(self.household.gpus[0], accepts_guests=True),))
        by_place = self.read("unknown.safetensors").by_place
        self.assertAlmostEqual(by_place["attic"].seconds, by_place[HERE].seconds)
        self.check_copy(by_place["attic"], self.cluster.unknown_bytes + self.cluster.vae_bytes)

    def test_a_gpu_without_an_agent_has_the_catalogues_rates(self):
        by_place = self.read(usage=gpus.Usage(RTX_4060)).by_place
        self.assertLess(20 * by_place[HERE].seconds, by_place["attic"].seconds)

    def test_comfyuis_memory_counts(self):
        self.assertFalse(self.read().exceeds_ram)
        with mock.patch.object(comfy.model_management, "total_ram", 0.1):
            result = self.read()
        self.assertTrue(result.exceeds_ram)
        self.assertIn("of weights", result.by_place[HERE].obstacle)
        self.assertEqual((result.by_place["attic"].obstacle, result.advice), ("", ""))

    def test_errors(self):
        for changes, code in (({"model": "absent.safetensors"}, "not_found"), ({"side": 1 << 20}, "bad_request")):
            with self.assertRaises(ClusterError) as caught:
                self.read(**changes)
            self.assertEqual(caught.exception.code, code)

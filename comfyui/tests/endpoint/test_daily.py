# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Daily use on a real cluster whose two simulated GPUs hold the demo model only together.

Node b has no model folder, so it copies its weights from node a.
"""

from __future__ import annotations

import concurrent.futures
import os
import subprocess
import threading
import types
import unittest
import unittest.mock
from collections.abc import Callable
from typing import Any

import test_cluster
import torch
from test_cluster import kohya, patches, sample

from comfyui import wire
from comfyui.cluster import client, cluster, connection
from comfyui.cluster.endpoint import machine, unload
from comfyui.cluster.endpoint import state as endpoint_state
from comfyui.nodes import nodes
from comfyui.sidebar import comparison

GPU = "sim:0 memory=14MB h2d=20MB/s threads=1"
WAIT_SECONDS = 120
PROMPTS = [f"{size} {colour} circle on blue" for size in ("large", "small") for colour in ("red", "white", "purple")]


class FullGPUs(test_cluster.Cluster):
    def run(self, name: str, *args: str) -> subprocess.Popen[bytes]:
        given = list(args)
        if name == "b":
            at = given.index("--models")
            del given[at : at + 2]
        devices = ["--device", GPU, "--device", "cpu off"] if given[0] == "agent" else []
        process: subprocess.Popen[bytes] = super().run(name, *given, *devices)
        return process


class ComfyUI(cluster.Cluster):
    """The node pack of one ComfyUI, with a token of its own."""

    def __init__(self, line: str) -> None:
        super().__init__()
        self.own = client.Client(connection.parse(line.strip(), "a test"))
        self.cached: dict[str, tuple[str, Any]] = {}

    def client(self) -> client.Client:
        return self.own

    def load(self, name: str) -> Any:
        """Runs the loader as ComfyUI does: only if IS_CHANGED has another value."""
        with unittest.mock.patch.object(endpoint_state, "cluster", self):
            key = nodes.LoadDiffusionModel.IS_CHANGED(model=name)
            if name not in self.cached or self.cached[name][0] != key:
                self.cached[name] = key, test_cluster.load(name, "default")
        return self.cached[name][1]


def image(model: Any, width: int = 64, height: int = 64, steps: int = 2, **kwargs: Any) -> torch.Tensor:
    noise = torch.randn(1, 16, height // 8, width // 8, generator=torch.Generator().manual_seed(1))
    latent: torch.Tensor = sample(model, noise, steps=steps, **kwargs)
    return latent


def with_loras(model: Any, *seeds: int, rank: int = 4) -> Any:
    clone = model.clone()
    for seed in seeds:
        clone.add_patches(patches(kohya(rank, seed)), 1.0)
    return clone


class Daily(unittest.TestCase):
    pcs: FullGPUs
    studio: ComfyUI
    attic: ComfyUI

    @classmethod
    def setUpClass(cls) -> None:
        remote = unittest.mock.patch.dict(os.environ, {machine.VARIABLE: "none"})  # the agents stand for other PCs
        remote.start()
        cls.addClassCleanup(remote.stop)
        cls.pcs = FullGPUs()
        cls.addClassCleanup(cls.pcs.close)
        cls.studio = ComfyUI(cls.pcs.tell("token", "create", "--client", "studio"))
        cls.attic = ComfyUI(cls.pcs.tell("token", "create", "--client", "attic", "--scopes", "run,deploy"))
        cls.addClassCleanup(cls.studio.own.close)
        cls.addClassCleanup(cls.attic.own.close)

    def tearDown(self) -> None:
        for name in self.deployments():
            self.pcs.tell("undeploy", name)

    def deployments(self) -> dict[str, Any]:
        return {d["name"]: d for d in self.studio.own.get("/v1/deployments")["deployments"]}

    def deployment(self) -> Any:
        (only,) = self.deployments().values()
        return only

    def write(self, name: str, tag: str, scale: float = 1.0) -> None:
        """Replaces a checkpoint. The tag changes its id. The scale changes only weights that the id does not sample."""
        with open(os.path.join(self.pcs.models, "demo.safetensors"), "rb") as f:
            tensors, _ = wire.unpack(bytearray(f.read()))
        for key in ("double_blocks.0.img_mlp.0.weight", "single_blocks.3.linear1.weight"):  # one for each node
            tensors[key][-256:] *= scale
        path = os.path.join(self.pcs.dir, "next")
        with open(path, "wb") as out:
            out.write(wire.pack(tensors, {"tag": tag}))
        os.replace(path, os.path.join(self.pcs.models, name))

    def expected(self, scale: float, steps: int = 2) -> torch.Tensor:
        name = f"expected-{scale}.safetensors"
        self.write(name, name, scale)
        return image(self.studio.load(name), steps=steps)

    def test_a_replaced_file_gives_the_new_output(self) -> None:
        name, got, ids = "mine.safetensors", [], []
        for tag, scale in (("one", 1.0), ("two", 2.0), ("two", 1.0)):
            self.write(name, tag, scale)
            model = self.studio.load(name)
            got.append(image(model))
            self.assertIs(self.studio.load(name), model, "ComfyUI would sample again although nothing changed")
            # Node b can copy a file only after node a has hashed it, so the first plan may lack b.
            self.pcs.tell("models", "verify", name)
            self.pcs.tell("undeploy", self.deployment()["name"])
            self.assertTrue(torch.equal(image(self.studio.load(name)), got[-1]))
            self.assertEqual({s["node"] for s in self.deployment()["plan"]}, {"a", "b"})
            ids.append(self.deployment()["model_id"])
            self.pcs.tell("models", "fetch", "b", name)  # b now has the whole file in its cache
        self.assertEqual((ids[0] == ids[1], ids[1] == ids[2]), (False, True))
        self.assertFalse(torch.equal(got[0], got[1]))
        self.assertTrue(torch.equal(got[1], self.expected(2.0)))
        self.assertTrue(torch.equal(got[2], got[0]))

    def test_a_file_replaced_during_a_run_is_never_mixed(self) -> None:
        name = "trained.safetensors"
        old, new = self.expected(1.0, 4), self.expected(2.0, 4)
        for tag in ("another id", "first"):
            self.write(name, "first")

            def replace(step: int, _: torch.Tensor, tag: str = tag) -> None:
                if step == 1:
                    self.write(name, tag, 2.0)
                    self.pcs.tell("models", "verify", name)

            with self.subTest(tag):
                try:
                    self.assertTrue(torch.equal(image(self.studio.load(name), steps=4, callback=replace), old))
                except RuntimeError as e:
                    self.assertRegex(str(e), "trained.safetensors was replaced")
                self.assertTrue(torch.equal(image(self.studio.load(name), steps=4), new))

    def test_a_backup_with_the_same_id_is_not_taken_for_the_file(self) -> None:
        name = "tuned.safetensors"
        self.write("backup.safetensors", "tuned")
        self.write(name, "tuned")
        old = image(self.studio.load(name))
        self.write(name, "tuned", 2.0)
        with self.assertLogs("distorch"), self.assertRaisesRegex(RuntimeError, "backup.* differ in a few weights"):
            image(self.studio.load(name))
        os.remove(os.path.join(self.pcs.models, "backup.safetensors"))
        self.assertFalse(torch.equal(image(self.studio.load(name)), old))

    def test_a_deleted_model_fails_at_its_loader(self) -> None:
        name = "deleted.safetensors"
        self.write(name, "deleted")
        self.studio.load(name)
        os.remove(os.path.join(self.pcs.models, name))
        with self.assertRaisesRegex(RuntimeError, f"{name}.* no running node has it any more"):
            self.studio.load(name)

    def test_status_of_an_operators_replaced_file(self) -> None:
        name, choice = "served.safetensors", "served (deployment)"
        self.write(name, "old")
        self.pcs.tell("deploy", "served", "--model", name, "--workload", "64x64,tokens=5", "--wait")
        old = image(self.studio.load(choice))
        self.write(name, "new", 2.0)
        self.pcs.tell("models")
        status = " ".join(self.pcs.tell("status", "served").split())
        self.assertIn("served.safetensors was replaced", status)
        self.assertIn("distorch deploy served --again", status)
        with self.assertLogs("distorch", "WARNING"):
            self.assertTrue(torch.equal(image(self.studio.load(choice)), old))
        self.pcs.tell("deploy", "served", "--again", "--wait")
        self.assertFalse(self.deployment()["replaced"])
        self.assertFalse(torch.equal(image(self.studio.load(choice)), old))

    def test_sizes(self) -> None:
        model = self.studio.load("demo")
        image(model, 128, 64)
        first = self.deployment()
        portrait = image(model, 64, 128)
        self.assertEqual(self.deployment()["epoch"], first["epoch"])
        self.assertFalse(is_offloading(first))
        image(model, 384, 384, steps=1)
        self.assertTrue(is_offloading(self.deployment()))
        self.assertTrue(torch.equal(image(model, 64, 128), portrait))
        self.assertFalse(is_offloading(self.deployment()), "one large image slows all later ones")

    def test_comparisons_are_with_comfyui_on_this_machine(self) -> None:
        with (
            unittest.mock.patch.dict(os.environ, {machine.VARIABLE: "b"}),
            unittest.mock.patch.object(endpoint_state, "machine", machine.Machine()),
        ):
            image(self.studio.load("demo"))
            assert self.studio.last_image is not None
            self.assertIsNone(self.studio.last_image.alone_seconds)
            few, many = (comparison.for_deployment(self.studio.own, "studio-demo", steps) for steps in (3, 300))
            self.assertEqual((few["comfyui_node"], few["steps"], many["steps"]), ("b", 3, 300))
            self.assertLess(few["distorch"]["image_seconds"], many["distorch"]["image_seconds"])

    def test_clients_share_a_model(self) -> None:
        first, second = with_loras(self.studio.load("demo"), 1), with_loras(self.attic.load("demo"), 2)
        waits = threading.Event()
        generations, later = [], []
        with concurrent.futures.ThreadPoolExecutor(1) as pool, watch(second, waits.set):

            def step(i: int, _: torch.Tensor) -> None:
                if i == 0:
                    later.append(pool.submit(image, second, 128, 96))
                    self.assertTrue(waits.wait(WAIT_SECONDS), "the larger request did not wait")
                generations.append(self.deployment()["generation"])

            got = image(first, steps=3, callback=step)
            larger = later[0].result(WAIT_SECONDS)
            self.assertEqual(len(set(generations)), 1, "the deployment changed during a run")
            both = pool.submit(image, second, 128, 96), image(first, steps=3)
            self.assertTrue(torch.equal(both[0].result(WAIT_SECONDS), larger))
        self.assertTrue(torch.equal(both[1], got))
        self.assertEqual(list(self.deployments()), ["studio-demo"])

    def test_a_day_of_loras_and_prompts(self) -> None:
        model = self.studio.load("demo")
        plain, mixed = image(model), image(with_loras(model, 1, 2, rank=32))
        for seed in range(3, 21):  # more than a deployment may have, and more than the GPUs hold
            image(with_loras(model, seed, rank=32), steps=1, prompt=PROMPTS[seed % len(PROMPTS)], cfg=2.0)
            self.assertFalse(is_offloading(self.deployment()), f"LoRA {seed} is slowed by idle ones")
        image(with_loras(model, 2, rank=32))  # they come in the other order this time
        self.assertTrue(torch.equal(image(with_loras(model, 1, 2, rank=32)), mixed))
        image(with_loras(model, 1, rank=256), steps=1)
        self.assertTrue(is_offloading(self.deployment()))
        self.assertTrue(torch.equal(image(model), plain))
        self.assertFalse(is_offloading(self.deployment()), "an idle LoRA slows a run without one")

    def test_unload_models(self) -> None:
        model = self.studio.load("demo")
        want = image(model)
        pending: dict[str, bool] = {}
        queue = types.SimpleNamespace(get_flags=lambda reset=True: dict(pending))
        unload.follow_queue(queue, self.studio.free, self.studio.client)
        self.enterContext(unittest.mock.patch.object(unload, "WAIT_SECONDS", None))
        with unittest.mock.patch.object(connection, "given", lambda: True):
            queue.get_flags()  # after every prompt
            self.assertEqual(self.deployment()["location"], "gpu")
            pending["free_memory"] = True
            self.assertEqual(queue.get_flags(), pending)
        self.assertEqual(self.studio.deployment("studio-demo")["location"], "unloaded")
        self.assertTrue(torch.equal(image(model), want))


def is_offloading(deployment: dict[str, Any]) -> bool:
    return any(tier["tier"] != "device" for stage in deployment["plan"] for tier in stage.get("tiers") or [])


def watch(model: Any, waits: Callable[[], None]) -> Any:
    """Returns a context in which waits is called when the MODEL waits for another run."""
    target = model.remote.target
    return unittest.mock.patch.object(
        target, "_report", lambda _, why="", left="": waits() if "run of studio" in why else None
    )

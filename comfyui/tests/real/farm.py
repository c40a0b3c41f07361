# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Two real ComfyUIs behind one coordinator. Prompts are partitioned over both, and the coordinator is killed."""

import io
import json
import os
import pathlib
import subprocess
import threading
import unittest
import urllib.parse
import urllib.request
import uuid

from graph import Graph
from PIL import Image
from processes import Process, free_port, wait_for
from report import row
from server import ComfyUI, Rejected, Run
from world import DEMO, HERE, PACK, Sampling, World

START_SECONDS = 120
BATCH_SECONDS = 300
BATCH_SIZE = 24


class Coordinator(ComfyUI):
    """A coordinator without an agent, and a client of its ComfyUI API. It keeps its ports over restarts."""

    def __init__(self, distorch: pathlib.Path, base: pathlib.Path):
        self.distorch, self.base, self.port, self.client = distorch, base, free_port(), uuid.uuid4().hex
        self.address, self.etcd = (f"127.0.0.1:{free_port()}" for _ in range(2))
        self.env = {k: v for k, v in os.environ.items() if not k.startswith("DISTORCH_")}
        self.runs, self.lock, self.starts = {}, threading.Lock(), 0

    def start(self):
        self.starts += 1
        ready = self.base.with_name(f"coordinator-{self.starts}.ready")
        command = [self.distorch, "up", "--no-agent", "--no-mdns", "--data-dir", self.base, "--ready-file", ready]
        command += ["--listen", self.address, "--etcd-listen", self.etcd, "--comfy-listen", f"127.0.0.1:{self.port}"]
        self.process = Process("coordinator", command, ready.with_suffix(".log"), self.env)
        self.process.wait_for(START_SECONDS, lambda: ready.exists() and ready.stat().st_size)

    def command_line(self, *args) -> list:
        return [self.distorch, *args, "--data-dir", self.base, "--coordinator", self.address]

    def command(self, *args) -> str:
        done = subprocess.run(
            self.command_line(*args), env=self.env, capture_output=True, text=True, timeout=120, check=False
        )
        if done.returncode:
            raise RuntimeError(f"distorch {' '.join(map(str, args))}: code {done.returncode}: {done.stderr.strip()}")
        return done.stdout


def read_pixels(data: bytes) -> bytes:
    return Image.open(io.BytesIO(data)).tobytes()


def download_pixels(server: ComfyUI, run: Run, node: str) -> list:
    """Returns the pixels of each image that a node saved."""
    if run.status != "success":
        raise AssertionError(f"the prompt ended with {run.status}: {run.error}")
    images = []
    for image in run.outputs[node]["images"]:
        url = f"http://127.0.0.1:{server.port}/view?{urllib.parse.urlencode(image)}"
        with urllib.request.urlopen(url, timeout=30) as answer:
            images.append(read_pixels(answer.read()))
    return images


def find_node(g: Graph, class_type: str) -> str:
    return next(key for key, node in g.items() if node["class_type"] == class_type)


def assign(g: Graph, **workers: str) -> Graph:
    """Assigns the nodes of each named class to a worker by their title, as the page's menu does."""
    for node in g.values():
        if worker := workers.get(node["class_type"]):
            node["_meta"] = {"title": f"{node['class_type']} @{worker}"}
    return g


def demo_workflow(world: World, seed: int) -> Graph:
    g = Graph()
    latent = Sampling(seed=seed, steps=4, cfg=2.0).add(g, world.local(g))
    g.add("SaveImage", images=g.add("DistorchDemoPicture", samples=latent, enlarge=1), filename_prefix="farm")
    return g


class Farm(unittest.TestCase):
    """The workers attic and den have the node pack and the demo model. The cluster has no agent."""

    world: World

    @classmethod
    def setUpClass(cls):
        folder = cls.world.folder / "farm"
        folder.mkdir()
        packs = {"distorch": PACK, "distorch-test": HERE / "nodes"}
        env = {"DISTORCH_TEST_DEMO": str(DEMO), "DISTORCH_TEST_MODELS": str(folder)}
        cls.workers = {}
        for name in ("attic", "den"):
            cls.workers[name] = ComfyUI(cls.world.python, cls.world.checkout, folder / name, packs, env, [])
            cls.addClassCleanup(cls.workers[name].stop)
            (folder / name / "models/diffusion_models/demo.safetensors").symlink_to(DEMO / "demo.safetensors")
        cls.api = Coordinator(cls.world.cluster.distorch, folder / "coordinator")
        cls.api.start()
        cls.addClassCleanup(cls.api.stop)
        for name, worker in cls.workers.items():
            cls.api.command("comfy", "add", f"http://127.0.0.1:{worker.wait().port}", "--name", name)
        wait_for("both workers", START_SECONDS, lambda: len(cls.api.get("/system_stats")["devices"]) == 2, 0.2)
        cls.api.wait()

    def setUp(self):
        for worker in self.workers.values():
            worker.post("/history", {"clear": True})

    def classes_run_on(self, name: str) -> set:
        history = self.workers[name].get("/history").values()
        return {node["class_type"] for entry in history for node in entry["prompt"][2].values()}

    def pixels_on_one(self, g: Graph) -> list:
        return download_pixels(self.workers["den"], self.workers["den"].run(g), find_node(g, "SaveImage"))

    def test_partitioned_workflow_gives_the_same_image(self):
        g = assign(demo_workflow(self.world, 1), DistorchTestWords="den", KSampler="attic", DistorchDemoPicture="den")
        run = self.api.run(g)
        pixels = download_pixels(self.api, run, find_node(g, "SaveImage"))
        attic, den = self.classes_run_on("attic"), self.classes_run_on("den")
        self.assertLessEqual({"KSampler", "DistorchSend", "DistorchReceive"}, attic)
        self.assertLessEqual({"DistorchTestWords", "DistorchDemoPicture"}, den - attic)
        self.assertNotIn("KSampler", den)
        self.assertLessEqual({e[2]["node"] for e in run.all("executing") + run.all("executed")}, {*g, None})
        self.assertEqual(list(run.outputs), [find_node(g, "SaveImage")])
        self.assertEqual([len(run.all(kind)) for kind in ("execution_start", "execution_success")], [1, 1])
        is_equal = pixels == self.pixels_on_one(g)
        row("a workflow over two ComfyUIs against one", "identical" if is_equal else "different", "identical", is_equal)
        self.assertTrue(is_equal)

    def test_value_above_the_upload_limit(self):
        g = Graph()
        frames = g.add("EmptyImage", width=1024, height=1024, batch_size=9, color=0x123456)  # 113 MB
        last = g.add("ImageFromBatch", image=frames, batch_index=8, length=1)
        g.add("SaveImage", images=last, filename_prefix="large")
        run = self.api.run(assign(g, EmptyImage="attic", ImageFromBatch="den"))
        self.assertTrue(download_pixels(self.api, run, "3") == [b"\x12\x34\x56" * 1024 * 1024])
        self.assertNotIn("EmptyImage", self.classes_run_on("den"))

    def test_list_output_and_blocked_branch(self):
        g = Graph()
        source, _ = g.add("DistorchTestListAndBlocker")
        for output in range(2):
            g.add("DistorchTestShow", thing=[source, output])
        run = self.api.run(assign(g, DistorchTestListAndBlocker="den", DistorchTestShow="attic"))
        self.assertEqual((run.status, run.outputs), ("success", {"2": {"text": ["'a'", "'b'"]}}))

    def test_live_object_between_workers_names_the_link(self):
        g = assign(demo_workflow(self.world, 2), KSampler="attic")
        g["1"]["_meta"] = {"distorch_worker": "den"}
        with self.assertRaisesRegex(Rejected, "MODEL link from node 1 .*KSampler"):
            self.api.run(g)

    def test_live_object_of_an_unknown_type_names_the_link(self):
        g = Graph()
        g.add("DistorchTestShow", thing=g.add("DistorchTestThing"))
        run = self.api.run(assign(g, DistorchTestThing="den", DistorchTestShow="attic"))
        self.assertIn(run.error["node_id"], g)
        for name in ("DistorchTestThing", "DistorchTestShow", "SimpleNamespace"):
            self.assertIn(name, run.error["exception_message"])

    def test_results_arrive_once_after_a_restart(self):
        out, workflow = self.api.base.with_name("out"), self.api.base.with_name("workflow.json")
        workflow.write_text(json.dumps(demo_workflow(self.world, 0)), encoding="utf-8")
        self.api.post("/history", {"clear": True})
        command = self.api.command_line(
            "comfy", "submit", workflow, "--seeds", f"101..{100 + BATCH_SIZE}", "--out", out
        )
        submit = Process("comfy submit", command, out.with_suffix(".log"), self.api.env)
        self.addCleanup(submit.stop)
        submit.wait_for(BATCH_SECONDS, lambda: len(self.api.get("/history")) >= 4)
        self.assertGreater(self.api.get("/prompt")["exec_info"]["queue_remaining"], 2, "the batch ended too early")
        self.api.process.kill()
        self.api.stop()
        self.api.start()
        self.api.wait()
        self.assertEqual(submit.popen.wait(BATCH_SECONDS), 0, submit.tail())

        history = self.api.get("/history").values()
        sampler = find_node(demo_workflow(self.world, 0), "KSampler")
        seeds = sorted(entry["prompt"][2][sampler]["inputs"]["seed"] for entry in history)
        self.assertEqual(seeds, list(range(101, 101 + BATCH_SIZE)))
        self.assertEqual({entry["status"]["status_str"] for entry in history}, {"success"})
        runs = [len(worker.get("/history")) for worker in self.workers.values()]
        self.assertGreater(min(runs), 0, "one worker ran the whole batch")
        self.assertEqual(sum(runs), BATCH_SIZE, "a running prompt was not adopted")
        delivered = sorted(read_pixels(path.read_bytes()) for path in out.glob("*.png"))
        expected = sorted(pixels for seed in seeds for pixels in self.pixels_on_one(demo_workflow(self.world, seed)))
        row(
            "images of a batch whose coordinator is killed", str(len(delivered)), str(BATCH_SIZE), delivered == expected
        )
        self.assertTrue(delivered == expected, f"{len(delivered)} images differ from those of one ComfyUI")

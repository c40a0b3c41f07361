# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""ComfyUI's sampler ar_video on a cluster of its own."""

import itertools
import json
import shutil
import unittest
from unittest import mock

from cluster import Cluster
from graph import Graph
from patches import TORCH
from processes import free_port, wait_for
from report import distance, row
from world import PACK, World

LIMIT = 1e-4
CAUSAL, UNMARKED = "causal.safetensors", "unmarked.safetensors"
DECODER = PACK.parent / "model/streamdemo/stream-demo-decoder.safetensors"
ENCODER = "random_umt5.safetensors"
STEPS, TEXT = 4, "a fox in snow"
LORA = "LoraLoaderModelOnly", {"lora_name": "causal_lora.safetensors", "strength_model": 0.8}
ALWAYS = {"reuse_threshold": 3.0, "start_percent": 0.0, "end_percent": 1.0, "verbose": False}
ROPE = "ScaleROPE", {f"{kind}_{axis}": 2.0 for kind in ("scale", "shift") for axis in "xyt"}  # needs a recorded graph

_prompts = itertools.count()


def encode(g: Graph, text: str) -> list:
    return g.add("CLIPTextEncode", clip=g.add("CLIPLoader", clip_name=ENCODER, type="wan"), text=text)


def add_sampling(g: Graph, model: list, patch=None, chunk=1, image=False, cfg=1.0, steps=STEPS, **size) -> str:
    """Returns the id of the node that saves the latent. Chunk 0 selects Euler. Ignored spaces defeat the node cache."""
    size = {"width": 64, "height": 48, "length": 17, "batch_size": 1, **size}
    model = g.add(patch[0], model=model, **patch[1]) if patch else model
    latent = g.add("EmptyARVideoLatent", **size)
    if image:
        start = g.add("EmptyImage", width=64, height=48, batch_size=1, color=0x3070C0)
        model = g.add(
            "ARVideoI2V",
            model=model,
            vae=g.add("VAELoader", vae_name="random_qwen_image.safetensors"),
            start_image=start,
            **size,
        )
    sampler = (
        g.add("SamplerARVideo", num_frame_per_block=chunk) if chunk else g.add("KSamplerSelect", sampler_name="euler")
    )
    sigmas = g.add(
        "SplitSigmas",
        sigmas=g.add("BasicScheduler", model=model, scheduler="simple", steps=STEPS, denoise=1.0),
        step=steps,
    )
    texts = {"positive": encode(g, TEXT), "negative": encode(g, "blur" + " " * next(_prompts))}
    sampled = g.add(
        "SamplerCustom",
        model=model,
        add_noise=True,
        noise_seed=7,
        cfg=cfg,
        sampler=sampler,
        sigmas=sigmas,
        latent_image=latent,
        **texts,
    )
    return g.save(sampled, "causal")


class CausalVideo(unittest.TestCase):
    world: World

    @classmethod
    def setUpClass(cls):
        world, models = cls.world, cls.world.folder / "causal-models"
        world.comfy.run({"1": {"class_type": "DistorchTestCausalFiles", "inputs": {}}})
        models.mkdir()
        for file in (DECODER, *(world.comfy.base / "models/diffusion_models" / name for name in (CAUSAL, UNMARKED))):
            shutil.copy(file, models)
        cls.cluster = Cluster(
            world.cluster.distorch, world.folder / "causal", [models], "--comfy-listen", f"127.0.0.1:{free_port()}"
        )
        cls.addClassCleanup(cls.cluster.stop)
        for name in "ab":
            cls.cluster.agent(name, "2GB")
        cls.line = cls.cluster.connection("causal")

    def setUp(self):
        self.comfy = self.world.comfy
        self.world.connect(self.comfy, self.line)
        self.addCleanup(lambda: self.world.connect(self.world.comfy, self.world.line))

    def load(self, g: Graph, **inputs) -> list:
        return g.add(
            self.world.loader, **{"model": CAUSAL, "dtype": "f32", "virtual_vram_gb": 0.0, "allocation": "", **inputs}
        )

    def queue(self, loader=None, **how):
        g = Graph()
        saved = add_sampling(g, self.load(g, **loader or {}), **how)
        return self.comfy.queue(g), saved

    def latent(self, run, saved):
        return self.comfy.finish(run).latent(self.comfy, saved)

    def local(self, loader=None, **how):
        g = Graph()
        saved = add_sampling(g, g.add("UNETLoader", unet_name=CAUSAL, weight_dtype="default"), **how)
        return self.latent(self.comfy.queue(g), saved)

    def test_equal_to_a_local_model(self):
        self.cluster.deploy("split", "64x48,frames=8,tokens=16,batch=1", "f32", {"a": 1, "b": 2}, CAUSAL)
        self.addCleanup(self.cluster.command, "undeploy", "split")
        cases = {
            "text to video": {},
            "chunks of 3 with a remainder": {"chunk": 3},
            "image to video": {"image": True, "chunk": 3},
            "a batch of 3": {"batch_size": 3},
            "a LoRA": {"patch": LORA},
            "EasyCache": {"patch": ("EasyCache", ALWAYS)},
            "the input causal": {"loader": {"model": UNMARKED, "causal": True}},
            "a deployment of two stages": {"loader": {"model": "split (deployment)", "dtype": "default"}, "chunk": 2},
        }
        self.compare(cases)
        self.assertGreater(distance(self.local(patch=LORA), self.local()), 100 * LIMIT)

    def test_on_pytorch(self):
        with mock.patch.dict(self.cluster.env, TORCH):
            self.cluster.agent("torch", "2GB")
        self.addCleanup(self.cluster.stop_agent, "torch")
        self.addCleanup(self.cluster.undeploy_all)
        cases = {
            "on PyTorch": {"loader": {"run_on": "torch"}, "patch": LORA, "image": True, "chunk": 3},
            "recorded, with Euler": {"chunk": 0, "cfg": 2.0},
            "recorded, with a patch": {"patch": ROPE, "length": 5, "loader": {"model": UNMARKED, "causal": True}},
        }
        self.compare(cases)

    def compare(self, cases: dict):
        for name, how in cases.items():
            with self.subTest(name):
                log_start = self.comfy.process.log.stat().st_size
                run, saved = self.queue(**how)
                apart = distance(self.latent(run, saved), self.local(**how))
                row(f"causal WAN: {name}", f"{apart:.1e}", f"{LIMIT:g}", apart <= LIMIT)
                self.assertLessEqual(apart, LIMIT)
                log = self.comfy.process.log.read_bytes()[log_start:]
                self.assertEqual(b"recorded graph, because" in log, name.startswith("recorded"))

    def test_previews_and_a_batch_from_one_image(self):
        run, saved = self.queue(image=True, batch_size=2)
        self.assertLessEqual(distance(self.latent(run, saved)[:1], self.local(image=True)), LIMIT)
        self.assertEqual(len({image for _, image in run.previews}), 4 * STEPS)

    def test_refusals(self):
        cases = {
            "set cfg to 1": {"cfg": 2.0},
            "sigmas that end at 0": {"steps": 2},
            "turn on the input causal": {"loader": {"model": UNMARKED}},
            "cannot be loaded as a causal model": {"loader": {"model": "distorch_demo.safetensors", "causal": True}},
            "remove LazyCache": {"patch": ("LazyCache", ALWAYS)},
            "K/V cache of 374 MiB": {"patch": ROPE, "width": 832, "height": 480, "length": 161},
        }
        for text, how in cases.items():
            with self.subTest(text):
                self.assertIn(text, self.comfy.finish(self.queue(**how)[0]).error.get("exception_message", ""))

    def test_stream_of_a_text_equals_that_of_its_saved_conditioning(self):
        g, out = Graph(), self.world.folder / "stream.y4m"
        saved = g.add("DistorchSaveConditioning", model=self.load(g), positive=encode(g, TEXT), filename_prefix="fox")[
            0
        ]
        file = self.comfy.base / "output" / self.comfy.run(g).outputs[saved]["conditioning"][0]["filename"]
        self.cluster.command("comfy", "add", f"http://127.0.0.1:{self.comfy.port}", "--name", "encoder")
        self.addCleanup(self.cluster.command, "comfy", "remove", "encoder")
        self.cluster.wait_until(
            "the worker",
            lambda: json.loads(self.cluster.command("comfy", "list", "-o", "json"))["workers"][0]["state"] == "idle",
        )

        def stream(*prompt) -> bytes:
            out.unlink(missing_ok=True)
            self.cluster.command(
                "stream",
                "--model",
                CAUSAL,
                "--decoder",
                DECODER.name,
                "--width=64",
                "--height=48",
                "--frames=9",
                "--out",
                out,
                *prompt,
            )
            return out.read_bytes()

        want = stream("--conditioning", file)
        self.assertEqual(
            [stream("--text-encoder", ENCODER, "--prompt", text) == want for text in (TEXT, "a hen", TEXT)],
            [True, False, True],
        )

    def test_with_a_killed_agent(self):
        """The last check, because the agent stays lost."""
        self.cluster.undeploy_all()
        want = self.latent(*self.queue(patch=LORA))
        (deployment,) = self.cluster.deployments()
        agent = self.cluster.agents[self.cluster.plan_nodes(deployment["name"])[0]]
        g, gate = Graph(), self.comfy.base / "causal.gate"
        saved = add_sampling(g, g.add("DistorchTestPause", model=self.load(g), frame=3, file=str(gate)), patch=LORA)
        run = self.comfy.queue(g)
        wait_for("the fourth chunk", 120, gate.exists)
        agent.kill()
        gate.unlink()
        is_equal = self.latent(run, saved).equal(want)
        row(
            "causal WAN: an agent killed before the fourth chunk",
            "equal" if is_equal else "-",
            "bit-identical",
            is_equal,
        )
        self.assertTrue(is_equal)
        self.assertIn("rebuilt from the finished chunks", "".join(run.texts))

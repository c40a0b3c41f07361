# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A ComfyUI without a GPU and without models makes the images that its desktop's ComfyUI makes."""

import argparse
import concurrent.futures
import pathlib
import unittest
import urllib.parse
from typing import Any

import numpy
import torch
from node_outputs.workflows import Workflow
from safetensors.torch import load_file

from .home import Build, Home, Result

PICKLES = {
    "checkpoints/xl.safetensors": "checkpoints/old.ckpt",
    "upscale_models/twice.safetensors": "upscale_models/twice.pth",
    "embeddings/style.safetensors": "embeddings/chalk.pt",
}
KINDS = ((True, "lora"), (False, "dora"))  # Of the LoRAs in a stack, each after whether it is switched on.


def write_pickles(models: pathlib.Path) -> None:
    for source, target in PICKLES.items():
        tensors = load_file(models / source)
        torch.save(tensors if "embeddings" in source else {"state_dict": tensors}, models / target)


def upscale(g: Workflow, image: Any) -> Any:
    model = g.add("UpscaleModelLoader", model_name="twice.pth")
    return g.add("ImageUpscaleWithModel", upscale_model=model, image=image)


def with_pickles(g: Workflow) -> Any:
    return upscale(g, g.load("a fox, embedding:chalk", ckpt_name="old.ckpt").render(sampler_name="euler_ancestral"))


class LaptopWithGuest(unittest.TestCase):
    options: argparse.Namespace  # It has comfyui, distorch and folder, and perhaps packs and other_comfyui.
    pack_names: tuple[str, ...] = ()

    @classmethod
    def setUpClass(cls) -> None:
        options = cls.options
        packs = [options.packs / name for name in cls.pack_names]
        checkouts = (options.comfyui, getattr(options, "other_comfyui", None) or options.comfyui)
        home = cls.home = Home(options, cls.__name__, checkouts, ("", "rtx3060"), packs=packs)
        cls.addClassCleanup(home.stop)
        home.attic.write_models()
        write_pickles(home.attic.models)
        home.start_agents()
        home.wait("attic's files", lambda: "old.ckpt" in cls.read_menu("CheckpointLoaderSimple"))

    @classmethod
    def read_menu(cls, name: str) -> str:
        return str(cls.home.den.comfy.get(f"/object_info/{urllib.parse.quote(name)}")[name]["input"])

    def assert_like_attic(self, result: Result, build: Build, seed: int) -> None:
        self.assertEqual(result.error, "", self.home.den.comfy.process.tail())
        self.assertEqual({(each["engine"], *each["gpus"]) for each in result.samplers}, {("comfyui", "attic")})
        numpy.testing.assert_array_equal(result.values, self.home.attic.run(build, seed).values)

    def assert_queue(self, build: Build, seeds: tuple[int, ...] = (1,)) -> None:
        for seed, result in zip(seeds, self.home.den.run_queue(build, seeds)):
            self.assert_like_attic(result, build, seed)

    def test_a_queue_with_a_checkpoint_an_embedding_and_an_upscaler_as_pickles(self) -> None:
        self.assert_queue(with_pickles, (1, 2, 3, 1))

    def test_a_lone_upscale(self) -> None:
        self.assert_queue(lambda g: upscale(g, g.make_image()))

    def test_a_packs_node_and_an_embedding(self) -> None:
        self.assert_queue(lambda g: g.load("a fox, embedding:style").patch("PassModel").render())

    def test_comfyuis_own_loaders_and_a_custom_sampler(self) -> None:
        lora = {"lora_name": "xl_lokr.safetensors", "strength_model": 0.8}
        self.assert_queue(lambda g: g.load().patch("LoraLoaderModelOnly", **lora).decode(g.sample_custom()), (1, 2))

    def test_a_prompt_waits_for_the_desktop(self) -> None:
        home = self.home
        home.cluster.stop_agent("attic")
        log = home.den.comfy.process.log
        with concurrent.futures.ThreadPoolExecutor(1) as thread:
            result = thread.submit(home.den.run, with_pickles, 4)
            home.wait("the wait", lambda: result.done() or b"Waiting for attic, for up to" in log.read_bytes())
            home.start_attic()
        self.assert_like_attic(result.result(), with_pickles, 4)


class LaptopWithPacks(LaptopWithGuest):
    """Repeats the checks with a third-party pack on both PCs, and adds its nodes."""

    pack_names = ("rgthree-comfy",)

    def test_rgthrees_lora_loaders(self) -> None:
        self.home.wait("the pack's menu", lambda: "xl_loha" in self.read_menu("Lora Loader Stack (rgthree)"))
        loras = {f"lora_{on:d}": {"on": on, "lora": f"xl_{kind}.safetensors", "strength": 0.8} for on, kind in KINDS}
        self.assert_queue(lambda g: g.load().patch("Power Lora Loader (rgthree)", **loras).render())
        stack = {"lora_01": "xl_loha.safetensors"}
        self.assert_queue(lambda g: g.load().patch("Lora Loader Stack (rgthree)", clip=g.clip, **stack).render())

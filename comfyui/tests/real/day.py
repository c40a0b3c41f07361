# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""One day of a ComfyUI user with two PCs whose simulated GPUs are full.

After the set-up, the test only queues prompts, replaces a file, and stops and starts
processes. It reads the cluster's state, but types no command that changes it.
"""

import functools
import os
import shutil
import unittest
from collections.abc import Callable

import torch
from graph import Graph
from home import Home
from lora_files import write_lightx2v_style
from processes import wait_for
from report import distance, row
from safetensors import safe_open
from safetensors.torch import load_file, save_file
from server import ComfyUI, Run
from world import DEMO, HERE, PACK, Sampling, World

LIMIT = 1e-4
FLUX = "demo.safetensors"  # needs both GPUs
FINETUNE = "mine.safetensors"  # as large as FLUX; it is replaced during the day
FAMILIES = ("wan_t2v", "chroma", "z_image")
LIGHTX2V = "lightx2v.safetensors"
RETURN_SECONDS = 120

# A workflow adds the nodes that sample with a MODEL, and returns the link of the latent.
Workflow = Callable[[Graph, list], list]

landscape = functools.partial(Sampling, width=256, height=64, steps=8)


def write_finetune(path, seed: int):
    """Writes the demo model with one changed block, under a temporary name first as a trainer does."""
    with safe_open(DEMO / FLUX, "pt") as f:
        metadata = f.metadata()
    weights = load_file(DEMO / FLUX)
    name = "single_blocks.1.linear2.weight"
    noise = torch.randn(weights[name].shape, generator=torch.Generator().manual_seed(seed))
    weights[name] = (weights[name].float() + 0.02 * noise).to(weights[name].dtype)
    save_file(weights, f"{path}.part", metadata)
    os.replace(f"{path}.part", path)


def family_workflow(family: str, seed: int, lora: str = "") -> Workflow:
    def add(g: Graph, model: list) -> list:
        if lora:
            model = g.add("LoraLoaderModelOnly", model=model, lora_name=lora, strength_model=1.0)
        positive, negative = (g.add("DistorchTestFamilyText", family=family, seed=s, extra="") for s in (1, 2))
        return g.add(
            "KSampler",
            model=model,
            seed=seed,
            steps=4,
            cfg=2.0,
            sampler_name="euler",
            scheduler="simple",
            positive=positive,
            negative=negative,
            latent_image=[positive[0], 1],
            denoise=1.0,
        )

    return add


class Day:
    def __init__(self, check: unittest.TestCase, world: World):
        self.check, self.world = check, world
        self.folder = world.folder / "day"
        self.models = self.folder / "models"
        self.models.mkdir(parents=True)
        self.home = Home(world.cluster.distorch, self.folder, self.models)
        self.comfy: ComfyUI | None = None
        self.versions = 0  # of FINETUNE

    def play(self):
        try:
            self.set_up()
            first = self.morning()
            self.models_in_turn()
            self.portrait_after_landscape()
            self.lightx2v()
            self.easy_cache()
            self.replaced_checkpoint()
            self.second_pc_killed(first)
            self.restart_everything()
            self.evening(first)
        except BaseException:
            print(self.home.describe())
            if self.comfy:
                print(self.comfy.process.tail())
            raise
        finally:
            if self.comfy:
                self.comfy.stop()
            self.home.stop()

    def set_up(self):
        self.start_comfyui({"distorch": PACK, "distorch-test": HERE / "nodes"})
        for folder in (self.models, self.local_models):
            shutil.copyfile(DEMO / FLUX, folder / FLUX)
        self.write_next_finetune()
        for family in FAMILIES:
            g = Graph()
            g.add("DistorchTestFamilyFile", model=g.add("DistorchTestFamily", family=family))
            self.check.assertEqual(self.comfy.run(g).status, "success")
        self.home.start()
        self.world.connect(self.comfy, self.home.connection_line())

    def morning(self) -> list:
        """Makes the first image, and returns its plan."""
        self.compare("first image", FLUX, landscape(seed=1).add)
        layout = self.home.layout(FLUX)
        self.check.assertEqual({stage["node"] for stage in layout}, {"den", "attic"})
        self.check.assertGreater(self.home.lowest_gpu_use(FLUX), 0.8, "the GPUs are not full")
        return layout

    def models_in_turn(self):
        self.compare("model 2 of 5", FINETUNE, landscape(seed=2).add)
        self.check.assertFalse(self.home.is_ready(FLUX), "two models that each fill the GPUs are both loaded")
        for number, family in enumerate(FAMILIES, 3):
            self.compare(f"model {number} of 5", f"{family}.safetensors", family_workflow(family, number))
        self.compare("back to the first model", FLUX, landscape(seed=6).add)
        self.check_resident(FLUX)

    def portrait_after_landscape(self):
        self.compare("landscape", FLUX, landscape(seed=7).add)
        epoch = self.home.deployment(FLUX)["plan"]["epoch"]
        self.compare("portrait", FLUX, Sampling(seed=8, steps=8, width=64, height=256).add)
        self.check.assertEqual(self.home.deployment(FLUX)["plan"]["epoch"], epoch, "the portrait needed a new plan")

    def lightx2v(self):
        write_lightx2v_style(self.models / "wan_t2v.safetensors", self.comfy.base / "models" / "loras" / LIGHTX2V)
        plain = self.compare("WAN again", "wan_t2v.safetensors", family_workflow("wan_t2v", 9))
        patched = self.compare("lightx2v-style LoRA", "wan_t2v.safetensors", family_workflow("wan_t2v", 9, LIGHTX2V))
        self.check.assertGreater(distance(patched, plain), 100 * LIMIT, "the LoRA has no effect")

    def easy_cache(self):
        sampling = landscape(seed=10, steps=20, cfg=2.0)

        def cached(g: Graph, model: list) -> list:
            model = g.add(
                "EasyCache", model=model, reuse_threshold=0.4, start_percent=0.15, end_percent=0.95, verbose=False
            )
            return sampling.add(g, model)

        skipping = self.compare("EasyCache", FLUX, cached)
        self.check.assertGreater(
            distance(skipping, self.local_latent(FLUX, sampling.add)), 10 * LIMIT, "no step was skipped"
        )

    def replaced_checkpoint(self):
        workflow = landscape(seed=11).add
        old = self.compare("checkpoint before it is replaced", FINETUNE, workflow)
        self.write_next_finetune()
        new = self.compare("same prompt after it is replaced", FINETUNE, workflow)
        self.check.assertGreater(distance(new, old), 10 * LIMIT, "the new file has no effect")

    def second_pc_killed(self, first: list):
        def kill(run: Run):
            wait_for("the fifth step", 120, lambda: len(run.previews) >= 5, 0.005)
            self.check.assertEqual(self.home.layout(FLUX), first)
            self.home.kill_attic()

        self.compare("second PC killed during the image", FLUX, landscape(seed=12, steps=150).add, kill)
        self.check.assertEqual({stage["node"] for stage in self.home.layout(FLUX)}, {"den"})
        self.home.start_attic()
        wait_for(
            "the former plan", RETURN_SECONDS, lambda: self.home.is_ready(FLUX) and self.home.layout(FLUX) == first, 0.5
        )
        self.compare("second PC started again", FLUX, landscape(seed=13).add)

    def restart_everything(self):
        self.comfy.stop()
        self.home.stop()
        self.home.start()
        self.start_comfyui({})
        stored = self.home.deployments()
        self.check.assertTrue(stored, "the restart lost the deployments")
        self.check.assertEqual([d["name"] for d in stored if d["ready"]], [], "models were loaded at boot")
        self.compare(
            "after the restart: WAN with its LoRA", "wan_t2v.safetensors", family_workflow("wan_t2v", 14, LIGHTX2V)
        )
        self.compare("after the restart: replaced checkpoint", FINETUNE, landscape(seed=15).add)

    def evening(self, first: list):
        self.compare("last image", FLUX, landscape(seed=16).add)
        last = self.home.layout(FLUX)
        described = ", ".join(f"{stage['node']} {stage['blocks']} blocks" for stage in last)
        row("day: the last plan", described, "the first plan", last == first)
        self.check.assertEqual(last, first)

    def compare(self, event: str, file: str, workflow: Workflow, during: Callable[[Run], None] | None = None):
        """Samples with a local MODEL and then on the cluster, checks the distance, and returns the remote latent."""
        expected = self.local_latent(file, workflow)
        g = Graph()
        saved = g.save(
            workflow(g, g.add(self.world.loader, model=file, dtype="f32", virtual_vram_gb=0.0, allocation="")), "remote"
        )
        run = self.comfy.queue(g)
        if during:
            during(run)
        latent = self.comfy.finish(run).latent(self.comfy, saved)
        d = distance(latent, expected)
        row(f"day: {event}", f"{d:.1e}", f"{LIMIT:g}", d <= LIMIT)
        self.check.assertLessEqual(d, LIMIT, event)
        return latent

    def local_latent(self, file: str, workflow: Workflow):
        g = Graph()
        if file in (FLUX, FINETUNE):
            model = g.add("UNETLoader", unet_name=FLUX if file == FLUX else self.local_finetune, weight_dtype="default")
        else:
            model = g.add("DistorchTestFamily", family=file.removesuffix(".safetensors"))
        saved = g.save(workflow(g, model), "local")
        return self.comfy.run(g).latent(self.comfy, saved)

    def check_resident(self, file: str):
        offloaded = [stage for stage in self.home.layout(file) if stage["tiers"]]
        self.check.assertEqual(offloaded, [], "idle models slow this one down")

    @property
    def local_models(self):
        return self.comfy.base / "models" / "diffusion_models"

    @property
    def local_finetune(self) -> str:
        """ComfyUI's own loader does not notice a replaced file, so each version has its own name there."""
        return f"version-{self.versions}.safetensors"

    def write_next_finetune(self):
        self.versions += 1
        write_finetune(self.local_models / self.local_finetune, self.versions)
        write_finetune(self.models / FINETUNE, self.versions)

    def start_comfyui(self, packs: dict):
        settings = {"DISTORCH_TEST_DEMO": str(DEMO), "DISTORCH_TEST_MODELS": str(self.models)}
        self.comfy = ComfyUI(
            self.world.python,
            self.world.checkout,
            self.folder / "comfyui",
            packs,
            settings,
            ["--use-pytorch-cross-attention"],
        )
        self.comfy.wait()

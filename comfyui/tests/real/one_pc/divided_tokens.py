# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""ComfyUI and a child divide the forwards of a narrow klein by tokens, with dynamic VRAM and SageAttention."""

import argparse
import pathlib
import subprocess
import sys
import unittest

import safetensors.torch

from . import pc

TESTS = pathlib.Path(__file__).resolve().parents[1]
BOTH = ["this GPU", pc.SECOND_GPU]
MAX_ERROR = 0.02  # Of the latent after two steps in bfloat16, relative to its norm.


class PC(pc.PC):
    def install(self, checkout, folder, models):
        packs, _ = super().install(checkout, folder, models)
        return {**packs, "always_share": TESTS / "packs/always_share"}, []


def add_mask(g):
    """Gives the positive text a mask."""
    (inputs,) = (value["inputs"] for value in g.values() if value["class_type"] == "KSampler")
    mask = g.add("SolidMask", value=0.5, width=512, height=512)
    options = {"mask": mask, "strength": 1, "set_cond_area": "default"}
    inputs["positive"] = g.add("ConditioningSetMask", conditioning=inputs["positive"], **options)


class DividedTokens(unittest.TestCase):
    options: argparse.Namespace  # It has comfyui, distorch and folder.

    @classmethod
    def setUpClass(cls):
        folder = cls.options.folder / "divided-tokens"
        folder.mkdir()
        cls.pc = PC(cls.options.comfyui, cls.options.distorch, folder)
        cls.addClassCleanup(cls.pc.stop)
        cls.pc.comfy.post("/settings", {"distorch.shareSingleImages": True})
        cls.pc.comfy.post("/always-share", {"percent": 40, "is_equal": False, "divides_tokens": True})
        cls.pc.set_switch(True)

    def compute(self, route, seed, patch, sampler):
        """Returns the latent, and the GPUs that have sampled it."""
        self.pc.comfy.post("/settings", {"distorch.route": route})
        self.pc.comfy.post("/distorch/retry", {})
        g = self.pc.make_prompt(patch, seed, file="shallow")
        for value in g.values():
            if value["class_type"] == "EmptyFlux2LatentImage":
                value["inputs"].update(width=512, height=512, batch_size=sampler.get("batch_size", 1))
            if value["class_type"] == "KSampler":
                # The other denoise changes no step, but keeps ComfyUI from using the cached result.
                value["inputs"].update(steps=2, cfg=sampler.get("cfg", 1.0), denoise=0.99999 if route == "here" else 1)
        if sampler.get("has_mask"):
            add_mask(g)
        count = len(self.pc.read_status()["records"])
        (run,) = self.pc.run(g)
        # The next prompt would count as part of a queue.
        self.pc.wait("the prompt has its record", lambda: len(self.pc.read_status()["records"]) > count)
        (saved,) = run.outputs[g.saved]["latents"]
        latent = safetensors.torch.load_file(self.pc.base / "output" / saved["subfolder"] / saved["filename"])
        (sampled,) = self.pc.comfy.get(f"/history/{run.id}")[run.id]["distorch"]["samplers"].values()
        return latent["latent_tensor"], sampled["gpus"]

    def assert_like_alone(self, seed, gpus, patch=lambda g, model: model, **sampler):
        divided, used = self.compute("automatic", seed, patch, sampler)
        note = self.pc.read_status()["note"]
        self.assertEqual(used, gpus, f"{note}\n{self.pc.read_status()['records'][-1]}")
        alone, _ = self.compute("here", seed, patch, sampler)
        error = ((divided - alone).norm() / alone.norm()).item()
        print(f"the latent differs by {error:.1e}", end=" ")
        self.assertLessEqual(error, MAX_ERROR if gpus == BOTH else 0)
        return note

    def test_a_first_prompt_without_guidance(self):
        self.assert_like_alone(101, BOTH)

    def test_a_batch_with_guidance_and_a_mask(self):
        self.assert_like_alone(102, BOTH, cfg=2.0, batch_size=2, has_mask=True)

    def test_a_cache_of_steps_is_not_divided(self):
        def patch(g, model):
            return g.add("EasyCache", model=model, reuse_threshold=0.2, start_percent=0.1, end_percent=1, verbose=False)

        self.assertIn("may need all parts of a step on one GPU", self.assert_like_alone(103, BOTH[:1], patch))


class EveryClassDivided(unittest.TestCase):
    options: argparse.Namespace

    def test_each_class_is_right_or_stays_whole(self):
        subprocess.run([sys.executable, TESTS / "classes/divided.py", self.options.comfyui], check=True)

# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The precision comfyui on an int8 file, with comfy-kitchen's CPU back end on both sides."""

from __future__ import annotations

import json
import pathlib
import statistics
import unittest
from typing import Any

import torch
from cluster import Cluster
from comfy_kitchen.tensor import TensorWiseINT8Layout
from graph import Graph
from report import distance, row
from safetensors.torch import load_file, save_file
from server import ComfyUI
from world import DEMO, STEPS, Sampling, World

FILE = "demo-int8.safetensors"
GROUP = 256
SEEDS = range(9)
SIZE = 64  # pixels

Latents = dict[int, list[torch.Tensor]]  # by the number of steps, one for each seed


def write_int8(path: pathlib.Path) -> None:
    """Writes the demo checkpoint with its blocks' matrices in ComfyUI's int8 format with ConvRot."""
    tensors = load_file(DEMO / "demo.safetensors")
    description = json.dumps({"format": "int8_tensorwise", "convrot": True, "convrot_groupsize": GROUP}).encode()
    for name, weight in list(tensors.items()):
        if "_blocks." in name and weight.dim() == 2:
            codes, params = TensorWiseINT8Layout.quantize(
                weight.float(), per_channel=True, convrot=True, convrot_groupsize=GROUP
            )
            tensors[name], tensors[name + "_scale"] = codes, params.scale
            tensors[name.removesuffix("weight") + "comfy_quant"] = torch.tensor(list(description), dtype=torch.uint8)
    save_file(tensors, path)


def sample(comfy: ComfyUI, loader: str, **inputs: Any) -> Latents:
    """Samples every seed with one step and with all steps.

    Each is a prompt of its own, because PyTorch's int8 product is about twelve times as slow as f32 on a CPU without
    VNNI.
    """

    def run(how: Sampling) -> torch.Tensor:
        g = Graph()
        saved = g.save(how.add(g, g.add(loader, **inputs)), "int8")
        return comfy.run(g).latent(comfy, saved)

    return {n: [run(Sampling(seed=seed, steps=n, width=SIZE, height=SIZE)) for seed in SEEDS] for n in (1, STEPS)}


class LikeComfyUI(unittest.TestCase):
    world: World

    def sample_locally(self, comfy: ComfyUI) -> Latents:
        write_int8(comfy.base / "models" / "diffusion_models" / FILE)
        return sample(comfy, "UNETLoader", unet_name=FILE, weight_dtype="default")

    def sample_remotely(self, **inputs: str) -> Latents:
        """Samples in f32, in which ComfyUI computes a quantised file on a CPU."""
        return sample(
            self.world.comfy, self.world.loader, model=FILE, dtype="f32", virtual_vram_gb=0.0, allocation="", **inputs
        )

    def start_cluster(self) -> Cluster:
        """Connects ComfyUI to a cluster whose agent computes with ComfyUI's Python, until the test ends."""
        world = self.world
        cluster = Cluster(
            world.cluster.distorch, world.folder / "int8-cluster", [world.comfy.base / "models" / "diffusion_models"]
        )
        del cluster.env["DISTORCH_TEST_RATES"]  # an agent with fixed rates tries no fused kernels
        self.addCleanup(cluster.stop)
        cluster.env.update(DISTORCH_AGENT_ENGINE="torch", DISTORCH_AGENT_TORCH_PYTHON=str(world.python))
        cluster.agent("torch", "2GB")
        cluster.wait_until("the int8 file", lambda: cluster.copies(FILE))
        self.addCleanup(world.connect, world.comfy, world.line)
        world.connect(world.comfy, cluster.connection("comfyui"))
        return cluster

    def test_int8_file(self) -> None:
        theirs = self.sample_locally(self.world.comfy)
        other = self.world.boot("comfyui-int8-split", ["--use-split-cross-attention"])
        try:
            split = self.sample_locally(other)
        finally:
            other.stop()
        cluster = self.start_cluster()
        exact = self.sample_remotely()
        # On a CPU the trial of the fused norms is a close race, so both outcomes are forced.
        like = self.sample_remotely(precision="comfyui", kernels="norm=reference")
        fused = self.sample_remotely(precision="comfyui", kernels="norm=kitchen")
        (deployment,) = json.loads(cluster.command("deployments", "-o", "json"))
        self.assertRegex(cluster.status(deployment["name"])["plan"]["numerics"], r"\+int8=comfy-kitchen-.*-eager")

        def report(what: str, latents: Latents, steps: int) -> list[float]:
            found = [distance(a, b) for a, b in zip(latents[steps], theirs[steps], strict=True)]
            row(f"int8 file, {steps} steps, {what}: median, worst", f"{statistics.median(found):.2e}, {max(found):.2e}")
            return found

        runs = {
            "ComfyUI's two attention modes": split,
            "precision comfyui": like,
            "the same with fused norms": fused,
            "precision exact": exact,
        }
        (_, first, _, first_exact), (modes, ours, ours_fused, _) = (
            [report(*run, n) for run in runs.items()] for n in (1, STEPS)
        )
        # The smallest difference flips some int8 roundings, and those flip more. After many steps all runs are
        # therefore about equally far apart, and the order of two medians is chance. One step still shows which
        # arithmetic ran.
        self.assertLessEqual(max(statistics.median(ours), statistics.median(ours_fused)), max(modes))
        self.assertLess(statistics.median(first), statistics.median(first_exact))

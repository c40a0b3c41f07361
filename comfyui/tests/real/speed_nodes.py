# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Nodes that only ask for speed, and the line that ends each image."""

from __future__ import annotations

import itertools
import unittest
from typing import Any

from graph import Graph
from report import distance, row
from world import F32, MODEL, STEPS, Sampling, World

LIMIT = 1e-4
LEAST_EFFECT = 1e-3  # of EasyCache on the latent, so that a cache that skips nothing cannot pass
SEEDS = itertools.count(2400)  # a new seed makes ComfyUI run the sampler again


class SpeedNodes(unittest.TestCase):
    world: World

    def sample(self, node: str = "", seed: int | None = None, **inputs: Any) -> tuple[Any, str]:
        """Samples the remote MODEL behind a node. Returns the run and the id of the node that saves the latent."""
        g = Graph()
        model = self.world.remote(g)
        if node:
            model = g.add(node, model=model, **inputs)
        saved = g.save(Sampling(steps=2, seed=next(SEEDS) if seed is None else seed).add(g, model), "speed")
        return self.world.comfy.run(g), saved

    def test_easycache(self) -> None:
        comfy = self.world.comfy
        for what, cfg, repeats in (("CFG 1", 1.0, 0), ("CFG 3", 3.0, 0), ("CFG 3, texts of two lengths", 3.0, 4)):
            with self.subTest(what):
                g = Graph()
                positive, negative = g.words("large red circle on blue", 3.5), g.words("", 3.5)
                for _ in range(repeats):
                    negative = g.add("ConditioningConcat", conditioning_to=negative, conditioning_from=g.words("", 3.5))
                cache = {"reuse_threshold": 0.3, "start_percent": 0.15, "end_percent": 0.95, "verbose": False}
                loaded = self.world.remote(g, MODEL)
                models = [g.add("EasyCache", model=m, **cache) for m in (loaded, self.world.local(g))]
                inputs = {"positive": positive, "negative": negative, "cfg": cfg, "steps": STEPS, "denoise": 1.0}
                inputs.update(sampler_name="euler", scheduler="simple", seed=5)
                inputs.update(latent_image=g.add("EmptySD3LatentImage", width=128, height=128, batch_size=1))
                samplers = [g.add("KSampler", model=m, **inputs) for m in (*models, loaded)]
                saved = [g.save(latent, "easycache") for latent in samplers]
                run = comfy.run(g)
                remote, local, uncached = (run.latent(comfy, s) for s in saved)
                d = distance(remote, local)
                row(f"EasyCache, {what}", f"{d:.1e}", f"{LIMIT:g}", d <= LIMIT)
                self.assertLessEqual(d, LIMIT)
                self.assertGreater(distance(remote, uncached), LEAST_EFFECT)

    def test_kernel_choices(self) -> None:
        comfy = self.world.comfy
        run, saved = self.sample(seed=1)
        expected = run.latent(comfy, saved)
        choices: list[tuple[str, str, dict[str, Any]]] = [
            ("PyTorch attention", "ModelAttentionBackend", {"attention": "pytorch attention"}),
            ("torch.compile", "TorchCompileModel", {"backend": "inductor"}),
            ("torch.compile", "DistorchTestChange", {"change": "compile_blocks"}),
            ("split attention", "DistorchTestChange", {"change": "override_kernel"}),
            ("fp16 accumulation", "DistorchTestChange", {"change": "accumulate_in_fp16"}),
        ]
        for name, node, inputs in choices:
            if not comfy.get(f"/object_info/{node}"):
                row(f"{node}: this ComfyUI does not have it", "-")
                continue
            with self.subTest(name, node=node):
                run, saved = self.sample(node, seed=1, **inputs)
                self.assertTrue(run.latent(comfy, saved).equal(expected))
                self.assertRegex(run.last_text, rf"^the cluster uses its own kernels \(.+\) instead of {name}\n")
                row(f"{inputs.get('change', node)}: passes with one line", "bit-identical")
        self.assertNotIn("own kernels", self.sample()[0].last_text)

    def test_a_refused_node_leaves_the_loader_usable(self) -> None:
        for change, reason in (
            ("override_formula", "attention override doubled"),
            ("replace_forward_in_place", "changed forward of double_blocks.0"),
        ):
            with self.subTest(change):
                for _ in range(2):  # the second prompt could take the node's output from ComfyUI's cache
                    run, _ = self.sample("DistorchTestChange", change=change)
                    self.assertIn(reason, run.error.get("exception_message", ""))
                run, _ = self.sample()
                self.assertEqual(run.status, "success", run.error.get("exception_message"))
                row(f"{change}: refused, and the next prompt without it runs", "yes")

    def test_the_last_line(self) -> None:
        line = self.sample()[0].last_text
        print(f"  {line}")
        self.assertRegex(line, r"^Made on a and b in [\d.]+ m?s$")
        g = Graph()
        status = g.add("DistorchClusterStatus")[0]
        text = self.world.comfy.run(g).outputs[status]["text"][0]
        self.assertRegex(text, rf"  {F32}: ready.*\n    on [ab] \(cpu\), [ab] \(cpu\)")
        row("the line after an image, and the machines in Cluster Status", "yes")

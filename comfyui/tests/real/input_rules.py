# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Each family's input rules, on a local MODEL and on the cluster."""

from __future__ import annotations

import unittest
from typing import Any

from graph import Graph
from report import distance, row
from world import World

LIMIT = 1e-4
EAGER_CACHE = {"reuse_threshold": 3.0, "start_percent": 0.0, "end_percent": 1.0, "verbose": False}


class InputRules(unittest.TestCase):
    world: World

    def is_known(self, family: str) -> bool:
        """Returns whether this ComfyUI has the family. If it does, the family's file is on the cluster."""
        comfy, cluster = self.world.comfy, self.world.cluster
        inputs = comfy.get("/object_info/DistorchTestFamily")["DistorchTestFamily"]["input"]["required"]
        if family not in inputs["family"][0]:
            row(f"{family}: this ComfyUI does not know it", "-")
            return False
        g = Graph()
        g.add("DistorchTestFamilyFile", model=g.add("DistorchTestFamily", family=family))
        run = comfy.run(g)
        self.assertEqual(run.status, "success", run.error.get("exception_message"))
        cluster.wait_until(f"{family}.safetensors on an agent", lambda: cluster.copies(f"{family}.safetensors") > 0)
        return True

    def compare(self, family: str, extra: str, cache: bool = False, **options: str) -> None:
        """Samples a family locally and on the cluster, with options set on both conditionings."""
        words = [family, extra, "EasyCache" if cache else "", *(f"{k}={v or None}" for k, v in options.items())]
        what = ", ".join(filter(None, words))
        with self.subTest(what):
            g = Graph()
            texts = [g.add("DistorchTestFamilyText", family=family, seed=seed, extra=extra) for seed in (1, 2)]
            inputs: dict[str, Any] = {"latent_image": [texts[0][0], 1], "seed": 3, "cfg": 2.0}
            inputs["steps"] = 6 if cache else 2
            for name, value in options.items():
                texts = [g.add("DistorchTestOption", conditioning=t, name=name, value=value) for t in texts]
            inputs.update(positive=texts[0], negative=texts[1], sampler_name="euler", scheduler="simple", denoise=1.0)
            placement = {"dtype": "f32", "virtual_vram_gb": 0.0, "allocation": ""}
            remote = g.add(self.world.loader, model=f"{family}.safetensors", **placement)
            models = [remote, g.add("DistorchTestFamily", family=family)]
            if cache:
                models = [g.add("EasyCache", model=m, **EAGER_CACHE) for m in models]
            sampled = [g.add("KSampler", model=m, **inputs) for m in models]
            saved = [g.save(g.add("DistorchTestFamilyLatent", samples=latent), "rules") for latent in sampled]
            run = self.world.comfy.run(g)
            d = distance(*(run.latent(self.world.comfy, s) for s in saved))
            row(what, f"{d:.1e}", f"{LIMIT:g}", d <= LIMIT)
            self.assertLessEqual(d, LIMIT)

    def test_reference_methods(self) -> None:
        for family, methods in (
            ("qwen_image", ("negative_index", "uxo")),
            ("flux2", ("offset", "uxo")),
            ("krea2", ("", "unknown")),
            ("chroma", ("index",)),
        ):
            for method in methods if self.is_known(family) else ():
                self.compare(family, "reference twice", reference_latents_method=method)

    def test_connected_text(self) -> None:
        for family in ("ltx20", "ltx20_bare", "ltx2"):
            if self.is_known(family):
                self.compare(family, "", unprocessed_ltxav_embeds="")

    def test_easycache_in_other_families(self) -> None:
        """These have input channels beside the noise, two latents, and a class that ignores the cache."""
        for family, extra in (("wan_i2v", "image"), ("ltx2", ""), ("sd35", "")):
            if self.is_known(family):
                self.compare(family, extra, cache=True)

    def test_no_pooled_vector(self) -> None:
        g = Graph()
        text = g.add("DistorchTestOption", conditioning=g.words("red circle"), name="pooled_output", value="")
        latent = g.add("EmptySD3LatentImage", width=128, height=128, batch_size=1)
        inputs = {"positive": text, "negative": text, "latent_image": latent, "seed": 3, "steps": 2, "cfg": 1.0}
        inputs.update(sampler_name="euler", scheduler="simple", denoise=1.0)
        models = (self.world.remote(g), self.world.local(g))
        saved = [g.save(g.add("KSampler", model=m, **inputs), "pooled") for m in models]
        run = self.world.comfy.run(g)
        d = distance(*(run.latent(self.world.comfy, s) for s in saved))
        row("flux without a pooled vector", f"{d:.1e}", f"{LIMIT:g}", d <= LIMIT)
        self.assertLessEqual(d, LIMIT)

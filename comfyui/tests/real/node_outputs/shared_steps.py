# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""ComfyUI and a second GPU share the steps of a narrow SDXL. Each image is compared with that of ComfyUI alone."""

import pathlib
import random

import numpy
from one_pc.pc import SECOND_GPU

from .pc import Case

MAX_ERROR = 1e-4  # Of a pixel between 0 and 1, in float32.
BOTH = ["this GPU", SECOND_GPU]
OUTER_PATCHES = {
    "FreeU_V2": {},
    "RescaleCFG": {},
    "ModelSamplingDiscrete": {},
    "PerturbedAttentionGuidance": {"scale": 2.0},
}
SAMPLERS = ("euler", "euler_ancestral", "dpmpp_2m_sde", "heun", "euler_cfg_pp", "uni_pc")


def add_controlnet(g, hint):
    controlnet = g.add("ControlNetLoader", control_net_name="edges.safetensors")
    applied = g.add("ControlNetApplyAdvanced", **g.texts, control_net=controlnet, image=hint, end_percent=1.0)[0]
    g.texts = {"positive": [applied, 0], "negative": [applied, 1]}
    return g


def draw_workflow(seed):
    """Returns a function that adds the nodes of a seed's workflow."""

    def build(g):
        draws = random.Random(seed)
        g.load(draws.choice(["a fox", "a very long text " * 30]))
        if draws.random() < 0.5:
            g.patch("LoraLoaderModelOnly", lora_name="xl_lokr.safetensors", strength_model=draws.choice([0.5, 1.0]))
        for name in draws.sample(sorted(OUTER_PATCHES), draws.choice([0, 0, 1, 2])):
            g.patch(name, **OUTER_PATCHES[name])
        if draws.random() < 0.3:
            add_controlnet(g, g.make_image())
        images, cfg = draws.choice([(1, 3.0), (1, 3.0), (2, 1.0), (3, 3.0), (4, 3.0), (4, 1.0)])
        latent = g.sample(latent=g.make_latent(images), steps=3, cfg=cfg, sampler_name=draws.choice(SAMPLERS))
        if draws.random() < 0.3:
            larger = g.add("LatentUpscaleBy", samples=latent, upscale_method="bilinear", scale_by=1.5)
            latent = g.sample(latent=larger, cfg=cfg, denoise=0.5)
        return g.decode(latent)

    return build


class SharedSteps(Case):
    FLAGS = ("--force-fp32",)

    @classmethod
    def list_real_packs(cls):
        return [pathlib.Path(__file__).resolve().parents[1] / "packs/always_share"]

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.pc.comfy.post("/settings", {"distorch.shareSingleImages": True})
        cls.pc.set_switch(True)

    def compute(self, build, route="automatic", percent=50, is_equal=False):
        """Returns the result, and the GPUs of its last sampler."""
        self.pc.comfy.post("/always-share", {"percent": percent, "is_equal": is_equal})
        self.pc.comfy.post("/settings", {"distorch.route": route})
        result = self.pc.compute(self.pc.make(build, self.tag))
        samplers = self.pc.comfy.get(f"/history/{result.run.id}")[result.run.id]["distorch"]["samplers"]
        return result, list(samplers.values())[-1]["gpus"]

    def assert_like_alone(self, build, gpus, **fields):
        shared, used = self.compute(build, **fields)
        self.assertEqual(used, gpus, shared.log)
        self.tag = self.pc.make_tag()  # The cache then has nothing, and the image has no origin.
        alone, _ = self.compute(build, route="here")
        self.tag = self.pc.make_tag()
        self.assertLessEqual(numpy.abs(shared.values - alone.values).max(), MAX_ERROR, shared.log)

    def test_seeds(self):
        for seed in self.options.seeds:
            with self.subTest(seed=seed):
                self.assert_like_alone(draw_workflow(seed), BOTH)

    def test_an_equal_gpu_gives_the_same_bits_whenever_it_joins(self):
        def build(g):
            return g.load().render(steps=3)

        waited, _ = self.compute(build)
        self.tag = self.pc.make_tag()
        late, _ = self.compute(build, is_equal=True)
        numpy.testing.assert_array_equal(late.values, waited.values)
        self.assertEqual(self.pc.comfy.get(f"/history/{late.run.id}")[late.run.id]["distorch"]["warning"], "")

    def test_a_sampler_that_changes_its_sigmas(self):
        self.assert_like_alone(lambda g: g.load().render(steps=3, sampler_name="uni_pc"), BOTH)

    def test_a_slow_gpu_takes_one_image_of_four(self):
        self.assert_like_alone(lambda g: g.load().render(latent=g.make_latent(4)), BOTH, percent=28)

    def test_four_hints_keep_their_images_together(self):
        def build(g, cfg):
            hints = g.make_image()
            for color in (0xFF0000, 0x00FF00, 0x0000FF):
                hints = g.add("ImageBatch", image1=hints, image2=g.add("EmptyImage", width=64, height=64, color=color))
            return add_controlnet(g.load(), hints).render(latent=g.make_latent(4), cfg=cfg)

        self.assert_like_alone(lambda g: build(g, 3.0), BOTH)
        self.assert_like_alone(lambda g: build(g, 1.0), BOTH[:1])

    def test_guidance_that_ends_halfway(self):
        def build(g):
            g.load()
            g.texts["negative"] = g.add(
                "ConditioningSetTimestepRange", conditioning=g.texts["negative"], start=0.0, end=0.5
            )
            return g.decode(g.sample(latent=g.sample(steps=4), cfg=1.0, denoise=0.5))

        self.assert_like_alone(build, BOTH[:1])

    def test_a_cfg_that_drops_to_1_halfway(self):
        self.assert_like_alone(
            lambda g: g.load().patch("CFGOverride", cfg=1.0, start_percent=0.5).render(steps=4), BOTH
        )

    def test_a_patch_inside_the_model_call_is_not_shared(self):
        for name in ("SelfAttentionGuidance", "EasyCache"):
            with self.subTest(name):
                self.assert_like_alone(lambda g, name=name: g.load().patch(name).render(), BOTH[:1])
